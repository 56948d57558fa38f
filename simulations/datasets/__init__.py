"""Datasets for simulations. They are generated or read from local packages, never downloaded."""
