"""Model utilities for all layouts: blocks, buffers, seeding, micro-batches and mixed precision."""
