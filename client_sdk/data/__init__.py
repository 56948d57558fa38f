"""Which records a site trains on and which it holds out, and which of them belong to one person."""
