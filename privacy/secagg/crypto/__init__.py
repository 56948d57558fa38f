"""Cryptographic primitives of secure aggregation."""
