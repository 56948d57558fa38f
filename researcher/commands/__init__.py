"""The commands `plan`, `run` and `dashboard`."""
