"""Session parameters of secure aggregation: the descriptor, thresholds, masking graph and number format."""
