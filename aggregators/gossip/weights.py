"""What neighbours weigh in a mean, found from the deliveries that happened, and how fast such means agree.

Shape suffixes: N members.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from fractions import Fraction

import numpy as np
import numpy.typing as npt

from .topology import Graph, mutual_neighbours, receivers, senders


def metropolis_weights(delivered: Graph, me: str) -> dict[str, Fraction]:
    """W_ij = 1 / (1 + max(d_i, d_j)) over deliveries that went both ways, and W_ii = 1 - Σ (Xiao, Boyd & Lall 2005).

    W is symmetric and doubly stochastic, exactly, whatever was lost: the mean of all stays what it was.

    Returns:
        the row of ``me``, itself among them.
    """
    linked = mutual_neighbours(delivered)
    mine = linked.get(me, frozenset())
    row = {other: Fraction(1, 1 + max(len(mine), len(linked[other]))) for other in mine}
    return row | {me: 1 - sum(row.values(), Fraction())}


def push_sum_weights(delivered: Graph, me: str, left: Collection[str] = ()) -> dict[str, Fraction]:
    """What ``me`` gets of each one's mass, its own among it: a sender keeps as much as each of its receivers gets.

    Those who have ``left`` keep nothing. Column-stochastic, exactly: Σ over the receivers of a sender is 1 whatever was
    lost (Kempe, Dobra & Gehrke 2003).
    """
    sources = senders(delivered, me) | {me}.difference(left)
    return {source: Fraction(1, len(receivers(delivered, source)) + (source not in left)) for source in sources}


def spectral_gap(period: Sequence[Graph], members: Collection[str]) -> float:
    """1 - λ, where every round of averaging leaves λ of how far members are apart, in the long run.

    Args:
        period: the graphs that follow one another again and again; a single one where it stays the same.
        members: all of them, those without a neighbour too.

    Returns:
        1 - ‖W_T … W_1 - 11ᵀ/n‖₂^(1/T) of Metropolis-Hastings weights W; of one graph 1 - max(|λ₂|, |λ_n|). 1 if the
        members agree after a period at most, 0 if they never do.
    """
    names = sorted(members)
    apart_NN = np.eye(len(names)) - 1 / len(names)
    for graph in period:
        apart_NN = _matrix(graph, names) @ apart_NN
    left = float(np.linalg.norm(apart_NN, 2))
    return 1.0 - math.pow(0.0 if left < 1e-12 else min(left, 1.0), 1 / len(period))


def _matrix(graph: Graph, names: Sequence[str]) -> npt.NDArray[np.float64]:
    places = {name: place for place, name in enumerate(names)}
    weights_NN = np.zeros((len(names), len(names)))
    for name, place in places.items():
        for other, weight in metropolis_weights(graph, name).items():
            weights_NN[place, places[other]] = weight
    return weights_NN
