"""The aggregation server. Start at ``app`` for its lifecycle, or ``coordinators.round_loop`` for training."""
