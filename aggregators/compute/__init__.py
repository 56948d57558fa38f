"""Block-wise numerical kernels for aggregation, and the threads or Ray workers that run them."""
