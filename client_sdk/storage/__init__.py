"""Persistent state of a site: its home folder, pending uploads (the outbox) and results."""
