"""Secure aggregation server, as a state machine."""
