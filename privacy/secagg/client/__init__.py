"""The secure aggregation client, as a state machine."""
