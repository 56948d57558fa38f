"""Noise that is correlated over the rounds of a run, for sites that cannot be sampled (Kairouz et al. 2021, DP-FTRL).

A node of the tree over the rounds covers round t and those before it, as many as the largest power of two that divides
t; it has noise of its own. The sum of all rounds through t is a sum of popcount(t) nodes and has their noise, instead
of t rounds': so the updates' sum is off by little, however long the run. What is combined in round t gets what its sum
has more than the one before it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping


def noise_increment(round: int) -> Mapping[int, int]:
    """Whose nodes' noise is in what is combined in a round, by the node's last round: 1 is added, -1 taken away.

    Its own node comes, and takes the place of those that it covers.
    """
    return {round: 1} | {round - (1 << level): -1 for level in range(_level(round))}


def prefix_nodes(round: int) -> frozenset[int]:
    """The nodes that make up all rounds through this one, by their last rounds: a later round may take them away."""
    found = set()
    while round:
        found.add(round)
        round &= round - 1
    return frozenset(found)


def sensitivity(rounds: int, separation: int) -> float:
    """The largest L2 norm of what one site adds to all nodes of a run, at clip norm 1.

    It takes part in one of ``separation`` rounds in a row, so that of k = ⌈rounds / separation⌉ parts at most
    ⌈2^l / separation⌉ lie in one node of 2^l rounds, and nodes of one length do not overlap: for each length
    Σ c² ≤ k max c. Once in a run it is √(⌊log₂ rounds⌋ + 1), exactly.
    """
    parts = -(-rounds // separation)
    in_one_node = (min(parts, -(-(1 << level) // separation)) for level in range(rounds.bit_length()))
    return math.sqrt(parts * sum(in_one_node))


def _level(round: int) -> int:
    return (round & -round).bit_length() - 1
