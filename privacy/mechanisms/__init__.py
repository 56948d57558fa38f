"""Differential privacy mechanisms: clipping, Gaussian and discrete noise, and tree aggregation."""
