"""Confidence intervals for metrics that are computed from counts."""
