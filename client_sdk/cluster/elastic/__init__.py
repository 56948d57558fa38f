"""Elastic process management: rendezvous, machine membership, rank start-up and restarts."""
