"""Shared parts of the descriptive methods: summaries, cross tables and Kaplan-Meier curves."""
