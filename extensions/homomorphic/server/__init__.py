"""Rounds with homomorphic encryption, in which the server only adds ciphertexts."""
