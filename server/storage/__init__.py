"""The server's SQLite database and content-addressed files."""
