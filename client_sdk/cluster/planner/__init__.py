"""Layout planner: an analytical cost model and a search for the fastest layout. Does not import torch."""
