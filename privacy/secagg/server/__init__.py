"""The secure aggregation server, as a state machine."""
