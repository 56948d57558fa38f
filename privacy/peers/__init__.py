"""Cryptography for site-to-site messages: signed peer records, encryption and clique masks."""
