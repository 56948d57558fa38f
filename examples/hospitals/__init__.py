"""The demo of `make demo`: DP-SGD and a robust rule over secure aggregation, on the data of ``examples.heart``."""
