"""Evaluate and adapt a model on one site's records, without noise. Nothing in this package reaches the server."""
