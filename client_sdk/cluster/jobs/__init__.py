"""Cluster job types: training, evaluation, probing for the planner and profiling."""
