"""Empirical privacy audits: gradient inversion, membership inference and one-run canary auditing."""
