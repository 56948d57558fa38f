"""Homomorphic encryption of updates, with which the server never sees the trained model.

See docs/design/secagg/homomorphic.md.
"""
