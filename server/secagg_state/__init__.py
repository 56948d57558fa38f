"""The server's keys, open committee jobs and masking sessions. ``Federation`` holds them for ``server.protection``."""
