"""Aggregation rules: the weighted mean of FedAvg, Krum, trimmed mean, Bulyan and other robust rules."""
