"""The server's relay between the data sites and the split worker."""
