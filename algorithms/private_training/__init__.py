"""The schedule and the privacy cost of training with DP-SGD."""
