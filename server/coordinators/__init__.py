"""Round coordinators, which advance a run from one global model to the next. Start at ``round_loop``."""
