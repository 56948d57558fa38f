"""The server's side of federated analytics."""
