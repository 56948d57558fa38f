"""Distributed training and evaluation loops."""
