"""Reuse the outputs of frozen encoders over the steps and rounds of DP-SGD."""
