"""The person as the privacy unit: which examples of a dataset belong to whom."""
