"""Gossip mixing weights, derived from the successful deliveries.

In formulas, d_i is the number of two-way neighbours of site i.
"""

from __future__ import annotations

from collections.abc import Collection
from fractions import Fraction

from .topology import Graph, mutual_neighbours, receivers, senders


def metropolis_weights(delivered: Graph, me: str) -> dict[str, Fraction]:
    """Return this site's row of the Metropolis-Hastings matrix W (Xiao, Boyd & Lall 2005).

    W_ij = 1 / (1 + max(d_i, d_j)) on links that delivered both ways, and W_ii = 1 - Σ_j W_ij. W is exactly symmetric
    and doubly stochastic despite message loss, so it preserves the global mean.
    """
    linked = mutual_neighbours(delivered)
    mine = linked.get(me, frozenset())
    row = {other: Fraction(1, 1 + max(len(mine), len(linked[other]))) for other in mine}
    return row | {me: 1 - sum(row.values(), Fraction())}


def push_sum_weights(delivered: Graph, me: str, left: Collection[str] = ()) -> dict[str, Fraction]:
    """Return the fraction of each sender's mass that this site receives (Kempe, Dobra & Gehrke 2003).

    A sender splits its mass evenly among its receivers and itself, but the sites in ``left`` keep none. The matrix is
    exactly column-stochastic despite message loss.
    """
    sources = senders(delivered, me) | {me}.difference(left)
    return {source: Fraction(1, len(receivers(delivered, source)) + (source not in left)) for source in sources}
