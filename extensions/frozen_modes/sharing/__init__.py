"""Computation on packed Shamir shares: the Gram matrix and weighted sums of secret vectors. No I/O."""
