"""Checks and dry runs behind ``foedus site doctor`` and ``foedus site preview``."""
