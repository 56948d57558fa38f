"""The tasks, models and metrics of ``real_tables.py``."""
