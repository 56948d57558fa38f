"""Apply a data dictionary to a site's table, and draft one from a table."""
