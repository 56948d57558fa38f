"""Utilities shared by the server and the sites: configuration, files, clocks, logging and terminal output."""
