"""Proposals of runs and queries to the sites, and the wait for their approval."""
