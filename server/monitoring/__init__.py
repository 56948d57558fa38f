"""Run events, Prometheus metrics and health checks."""
