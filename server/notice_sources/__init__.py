"""Statements and warnings about a run, derived from its plan and results."""
