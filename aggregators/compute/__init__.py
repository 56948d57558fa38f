"""Block-wise numerical kernels for aggregation, and the threads that run them."""
