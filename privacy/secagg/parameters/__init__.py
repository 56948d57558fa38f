"""Public parameters of a session (one attempt at secure aggregation): thresholds, masking graph, number format."""
