"""Metrics of the whole federation, from the sum of the sites' counts. The server and the simulator share this code."""
