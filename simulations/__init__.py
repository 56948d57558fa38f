"""Simulated and local federations for research, demos and tests."""
