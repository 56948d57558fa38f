"""A site's uploads and dry runs in the mode ``shares``."""
