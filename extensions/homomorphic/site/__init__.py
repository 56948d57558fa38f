"""Encrypted updates and models (``protection = "homomorphic"``)."""
