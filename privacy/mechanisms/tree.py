"""Tree aggregation (DP-FTRL: Kairouz et al. 2021): correlated noise for runs that cannot sample sites.

Node t has independent noise and covers the 2^l rounds that end at t, where 2^l is the largest power of two dividing t.
The prefix sum up to round t therefore carries the noise of popcount(t) nodes instead of t rounds. Each round adds the
difference between the noise of its prefix sum and that of the previous one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping


def noise_increment(round: int) -> Mapping[int, int]:
    """Return the sign of each node's noise in a round: 1 for its own node, and -1 for the nodes this replaces."""
    return {round: 1} | {round - (1 << level): -1 for level in range(_level(round))}


def prefix_nodes(round: int) -> frozenset[int]:
    """Return the nodes that together cover rounds 1 to ``round``. Later rounds may subtract their noise."""
    nodes = set()
    while round:
        nodes.add(round)
        round &= round - 1
    return frozenset(nodes)


def sensitivity(rounds: int, separation: int) -> float:
    """Return a bound on the L2 sensitivity of all nodes to one site, at clip norm 1.

    A site takes part at most once in any ``separation`` consecutive rounds, so at most k = ⌈rounds / separation⌉ times,
    and c ≤ ⌈2^l / separation⌉ times within a node of 2^l rounds. The nodes of a level are disjoint, so each level adds
    Σ c² ≤ k max c. For a single participation the bound is tight: √(⌊log₂ rounds⌋ + 1).
    """
    participations = -(-rounds // separation)
    in_one_node = (min(participations, -(-(1 << level) // separation)) for level in range(rounds.bit_length()))
    return math.sqrt(participations * sum(in_one_node))


def _level(round: int) -> int:
    return (round & -round).bit_length() - 1
