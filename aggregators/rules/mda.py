"""Minimum-diameter averaging: the n - f updates that lie closest together.

Shape suffixes: N updates.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ..decision import Decision, decide_mean
from ..geometry import Geometry
from ..protocols import Reference, require_count, require_sites


@dataclass(frozen=True, slots=True)
class MinimumDiameter:
    """Minimum-diameter averaging (MDA: El Mhamdi et al. 2020). Requires n > 2f.

    Averages the n - f updates with the smallest diameter. Ties go to the first subset by index. An update's score is
    its largest distance to a selected one. A Byzantine update can lie anywhere within the honest diameter, so the rule
    is weak if that is large.

    The search is exact. It bisects on the diameter t, and looks by branching for a vertex cover of at most f updates in
    the graph of pairs farther apart than t. The worst case is exponential in f, but n = 100 with f = 45 took under
    0.1 s on every distribution tested.

    Attributes:
        f: Number of Byzantine sites to tolerate.
    """

    f: int
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f."""
        require_sites("mda", n, self.f, 2 * self.f + 1)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:  # noqa: ARG002 (unweighted)
        """Average the n - f updates with the smallest diameter."""
        self.require(geometry.num_updates)
        squared_NN = geometry.squared_NN
        chosen = find_min_diameter_subset(squared_NN, geometry.num_updates - self.f)
        return decide_mean(chosen, np.sqrt(squared_NN[:, chosen].max(axis=1)))


def find_min_diameter_subset(squared_NN: npt.NDArray[np.float64], count: int) -> list[int]:
    """Return the sorted indices of the ``count`` points with the smallest diameter, the first such set on ties."""
    all_points = (1 << len(squared_NN)) - 1
    thresholds = np.unique(squared_NN)
    low, high, found = 0, len(thresholds) - 1, all_points  # no pair is farther apart than the largest distance
    while low < high:
        middle = (low + high) // 2
        kept = _find_independent_set(all_points, _build_far_graph(squared_NN, thresholds[middle]), count)
        if kept is None:
            low = middle + 1
        else:
            high, found = middle, kept
    return _find_first_set(all_points, _build_far_graph(squared_NN, thresholds[high]), count, found)


def _build_far_graph(squared_NN: npt.NDArray[np.float64], threshold: float) -> list[int]:
    """Return the graph of pairs farther apart than the threshold, as one adjacency bitset per point."""
    bits = np.packbits(squared_NN > threshold, axis=1, bitorder="little")
    return [int.from_bytes(row.tobytes(), "little") for row in bits]


def _find_first_set(candidates: int, far: list[int], count: int, found: int) -> list[int]:
    """Return the lexicographically first independent set of size ``count``, given any such set ``found``."""
    chosen: list[int] = []
    for index in range(len(far)):
        if len(chosen) == count:
            break
        if not candidates >> index & 1:
            continue
        compatible = candidates & ~far[index]
        kept = found if found >> index & 1 else _find_independent_set(compatible, far, count)
        if kept is None:
            candidates &= ~(1 << index)
        else:
            candidates, found = compatible, kept
            chosen.append(index)
    return chosen


def _find_independent_set(candidates: int, far: list[int], count: int) -> int | None:
    """Return a bitset of at least ``count`` candidates with no edge in ``far``, or None if there is none.

    The depth-first search uses an explicit stack, because a thousand updates would exceed Python's recursion limit.
    """
    stack = [candidates]
    while stack:
        left = stack.pop()
        spare = left.bit_count() - count
        if spare < 0:
            continue
        # Keeping a point of degree 1 is always optimal, so that case does not branch.
        degrees = [(far[index] & left).bit_count() if left >> index & 1 else 0 for index in range(len(far))]
        ranked = sorted(degrees, reverse=True)
        if ranked[0] == 0:
            return left
        if 2 * sum(ranked[:spare]) < sum(ranked):  # no removal of `spare` points covers every edge
            continue
        worst = degrees.index(ranked[0])
        if 1 in ranked:
            stack.append(left & ~far[degrees.index(1)])
            continue
        if ranked[0] > 2:
            stack.append(left & ~far[worst])
        stack.append(left & ~(1 << worst))
    return None
