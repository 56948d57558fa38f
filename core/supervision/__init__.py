"""Supervised child processes, shared by task workers and cluster ranks."""
