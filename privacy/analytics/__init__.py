"""Federated analytics: statistics over the records of many sites, computed by secure aggregation.

A ``Query`` defines how each site encodes its records as integer counters, and how their sum is decoded.
"""
