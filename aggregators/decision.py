"""Outputs of aggregation rules, such as a weight per update, from which ``compute.engine`` computes the aggregate.

Shape suffixes: N updates, G groups of values, M mixtures (weighted means of updates, from pre-aggregation).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True, slots=True, eq=False)
class WeightedSum:
    """Weighted sum Σ w_i x_i of the updates. Any weights after the first N apply to the reference rows."""

    weights_N: npt.NDArray[np.float64]

    @property
    def used(self) -> tuple[int, ...]:
        """Indices of the rows with non-zero weight, in ascending order."""
        return tuple(np.flatnonzero(self.weights_N).tolist())


@dataclass(frozen=True, slots=True, eq=False)
class GroupedSum(WeightedSum):
    """Weighted sum of updates that are first scaled within consecutive groups of values, which have these sizes."""

    factors_GN: npt.NDArray[np.float64]
    sizes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Middle:
    """Trimmed mean that discards the ``drop`` smallest and ``drop`` largest values.

    ``drop = (n - 1) // 2`` gives the median, which for even n is the mean of the two middle values.
    """

    drop: int


@dataclass(frozen=True, slots=True)
class Closest:
    """Mean of the ``count`` values closest to the median. Ties go to the smaller value."""

    count: int


@dataclass(frozen=True, slots=True, eq=False)
class Coordinatewise:
    """Coordinate-wise statistic over a subset of the updates, or of their mixtures.

    Attributes:
        statistic: Statistic to compute for each coordinate.
        taken: Indices of the updates to use, or of the mixtures if ``mix_MN`` is set, in ascending order.
        mix_MN: Optional pre-aggregation matrix, applied to the updates block by block.
    """

    statistic: Middle | Closest
    taken: tuple[int, ...]
    mix_MN: npt.NDArray[np.float64] | None = None

    @property
    def used(self) -> tuple[int, ...]:
        """Indices of the updates that contribute, in ascending order."""
        if self.mix_MN is None:
            return self.taken
        return tuple(np.flatnonzero(self.mix_MN[list(self.taken)].any(axis=0)).tolist())


Combination: TypeAlias = WeightedSum | Coordinatewise


@dataclass(frozen=True, slots=True, eq=False)
class Decision:
    """Output of an aggregation rule: which updates contribute and how they are combined.

    Attributes:
        combination: Weighted sum or coordinate-wise statistic, computable in one pass over the updates.
        selected: Indices of the updates that contribute, in ascending order.
        scores_N: Score of each update (lower is more trusted), or None if the rule has no scores.
        refused: Reason, by index, for each update that was removed before the rule ran.
        cliques: Groups of identical updates. Empty unless pairwise distances were computed.
    """

    combination: Combination
    selected: tuple[int, ...]
    scores_N: npt.NDArray[np.float64] | None = None
    refused: Mapping[int, str] = field(default_factory=dict)
    cliques: tuple[tuple[int, ...], ...] = ()

    @property
    def weights_N(self) -> npt.NDArray[np.float64] | None:
        """Weights of the updates and then of any reference rows, or None for a coordinate-wise rule."""
        return self.combination.weights_N if isinstance(self.combination, WeightedSum) else None


def decide_weighted_sum(weights_N: npt.NDArray[np.float64], scores_N: npt.NDArray[np.float64]) -> Decision:
    """Return the decision for a weighted sum, which selects the updates with positive weight.

    ``scores_N`` has one entry per update. ``weights_N`` may have further entries for the reference rows.
    """
    selected = np.flatnonzero(weights_N[: len(scores_N)] > 0)
    return Decision(WeightedSum(weights_N), tuple(selected.tolist()), scores_N)


def decide_mean(chosen: Sequence[int], scores_N: npt.NDArray[np.float64]) -> Decision:
    """Return the decision to average the chosen updates with equal weights."""
    weights_N = np.zeros(len(scores_N))
    weights_N[list(chosen)] = 1 / len(chosen)
    return decide_weighted_sum(weights_N, scores_N)
