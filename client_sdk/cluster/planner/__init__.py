"""Planner for the fastest layout (mix of data, tensor and pipeline parallelism). Does not import torch."""
