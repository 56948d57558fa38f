"""Gossip mixing weights, derived from the successful deliveries, and their spectral gap.

Shape suffixes: N sites. In formulas, d_i is the number of two-way neighbours of site i.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from fractions import Fraction

import numpy as np
import numpy.typing as npt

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


def spectral_gap(period: Sequence[Graph], members: Collection[str]) -> float:
    """Return 1 - λ, where λ is the long-run factor by which a round shrinks the disagreement between sites.

    Args:
        period: The repeating sequence of T graphs; a single graph for a static topology.
        members: All sites, including isolated ones.

    Returns:
        1 - ‖W_T … W_1 - 11ᵀ/n‖₂^(1/T) for Metropolis-Hastings weights W, which is 1 - max(|λ₂|, |λ_n|) for one graph.
            It is 1 if the sites reach consensus within a period, and 0 if they never do.
    """
    names = sorted(members)
    residual_NN = np.eye(len(names)) - 1 / len(names)
    for graph in period:
        residual_NN = _mixing_matrix(graph, names) @ residual_NN
    norm = float(np.linalg.norm(residual_NN, 2))
    return 1.0 - math.pow(0.0 if norm < 1e-12 else min(norm, 1.0), 1 / len(period))


def _mixing_matrix(graph: Graph, names: Sequence[str]) -> npt.NDArray[np.float64]:
    indices = {name: index for index, name in enumerate(names)}
    weights_NN = np.zeros((len(names), len(names)))
    for name, index in indices.items():
        for other, weight in metropolis_weights(graph, name).items():
            weights_NN[index, indices[other]] = weight
    return weights_NN
