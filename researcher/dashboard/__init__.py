"""``foedus dashboard``: a read-only web page on loopback, fed by the Operations service."""
