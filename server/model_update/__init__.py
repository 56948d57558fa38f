"""Computation of the next global model: updates, aggregation rule, server optimizer."""
