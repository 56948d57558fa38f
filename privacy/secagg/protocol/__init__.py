"""Messages and checks shared by the secure aggregation client and server."""
