"""Statements and warnings that follow from a plan."""
