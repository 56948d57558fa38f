"""Next-character prediction across four sites, each with one Shakespeare role (``foedus demo shakespeare``)."""
