"""Secure aggregation client, as a state machine."""
