"""Thresholds that prevent a malicious server from unmasking more than one sum, in exact integer arithmetic.

Of n sites, c may collude with the server. Each site's shares have m holders, including itself.
"""

from __future__ import annotations

from functools import lru_cache
from math import comb

from .graph import is_complete

TAIL_BITS = 80  # a server can try many permutations of the graph, so the bounds hold for all but 2^-80 of them
LIVENESS_BITS = 20  # the expected dropouts leave a site too few holders with probability below 2^-20


def majority(num_sites: int, colluders: int) -> int:
    """Return ⌊(n + c)/2⌋ + 1. Any two sets of this size share an honest site, which responds for only one of them."""
    return (num_sites + colluders) // 2 + 1


def share_threshold(num_sites: int, colluders: int, degree: int) -> int:
    """Return the Shamir threshold t.

    On the complete graph, t is the ``majority`` of all sites. With k neighbours and m = k + 1 holders, it must meet:

    - 2t > m + c_m. Otherwise two halves of the holders, shown different survivor lists, reveal both secrets of a site.
    - t >= k/2 + 2 + c_h. Otherwise the server can isolate an arc by dropping the sites around it, and learn its sum.

    c_m and c_h bound the colluders among k neighbours and among k/2 consecutive sites, except with probability 2^-80.
    """
    if is_complete(num_sites, degree):
        return majority(num_sites, colluders)
    among = max_colluders(num_sites, colluders, degree)
    in_a_row = max_colluders(num_sites, colluders, degree // 2)
    return max((degree + 1 + among) // 2 + 1, degree // 2 + 2 + in_a_row)


@lru_cache(maxsize=1024)
def max_colluders(num_sites: int, colluders: int, draws: int) -> int:
    """Return the smallest m with n · P(more than m colluders among ``draws`` of the other n - 1 sites) < 2^-80."""
    return hypergeometric_bound(num_sites, colluders, draws, TAIL_BITS)


def hypergeometric_bound(num_sites: int, marked: int, draws: int, bits: int) -> int:
    """Return the smallest m with n · P(X > m) < 2^-bits, where X counts ``marked`` sites in ``draws`` of n - 1."""
    others = num_sites - 1
    marked = min(marked, others)
    total, tail = comb(others, draws), 0
    for m in range(min(marked, draws), 0, -1):
        tail += comb(marked, m) * comb(others - marked, draws - m)
        if (num_sites * tail) << bits >= total:
            return m
    return 0


def ring_degree(num_sites: int, colluders: int, dropouts: int) -> int:
    """Return the smallest secure even degree k >= 8 that survives the dropouts except with probability 2^-20.

    Return 0 if the complete graph is needed.
    """
    for degree in range(8, num_sites - 1, 2):
        threshold = share_threshold(num_sites, colluders, degree)
        if (
            threshold <= degree
            and hypergeometric_bound(num_sites, dropouts, degree, LIVENESS_BITS) <= degree + 1 - threshold
        ):
            return degree
    return 0
