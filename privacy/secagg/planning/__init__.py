"""Validation of a plan for secure aggregation, and the choice of session parameters."""
