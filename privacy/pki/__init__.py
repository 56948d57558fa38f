"""Certificates, identities and signing keys for mutual TLS."""
