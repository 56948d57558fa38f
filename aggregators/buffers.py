"""Aggregation of non-trainable state, such as BatchNorm statistics and step counters.

f is the number of Byzantine updates that the rule tolerates.
Shape suffixes: N updates, M mixtures of updates after pre-aggregation, U contributing updates, C counters.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import numpy.typing as npt

from .aggregator import Aggregator
from .decision import Combination, Coordinatewise, Decision, Middle, WeightedSum


def choose_buffer_combination(aggregator: Aggregator, decision: Decision, num_updates: int) -> Combination:
    """Choose how to combine buffers and counters, which rules do not score.

    A Byzantine site could send ordinary parameters with poisoned buffers, so the default is the coordinate-wise median
    of all valid updates. The rule's own combination is reused if it is coordinate-wise over unmixed updates, if f = 0,
    or if it selects no update (the state then stays unchanged).
    """
    combination = decision.combination
    robust = isinstance(combination, Coordinatewise) and combination.mix_MN is None
    if robust or aggregator.rule.f == 0 or not decision.selected:
        return combination
    valid = tuple(index for index in range(num_updates) if index not in decision.refused)
    return Coordinatewise(Middle((len(valid) - 1) // 2), valid)


def normalise_combination(combination: Combination, num_updates: int) -> Combination | None:
    """Rescale the weights to sum to 1, as averaging variances requires. Return None if all are 0."""
    match combination:
        case WeightedSum(weights):
            weights_N = weights[:num_updates]
            if (weights_N < 0).any():
                raise ValueError(f"a rule gave negative weights: {weights_N}")
            total = weights_N.sum()
            return WeightedSum(weights_N / total) if total > 0 else None
        case Coordinatewise():
            mix_MN = combination.mix_MN
            return combination if mix_MN is None else replace(combination, mix_MN=mix_MN / mix_MN.sum(1, keepdims=True))


def merge_counters(
    before_C: npt.NDArray[np.int64], values_UC: npt.NDArray[np.int64], combination: Combination
) -> npt.NDArray[np.int64]:
    """Return the element-wise maximum of the previous counters and those of the contributing updates.

    A coordinate-wise combination uses the updates' lower median, since one Byzantine site could set their maximum.
    """
    if not len(values_UC):
        return before_C
    reported_C = values_UC.max(axis=0)
    if isinstance(combination, Coordinatewise):
        middle = (len(values_UC) - 1) // 2
        reported_C = np.partition(values_UC, middle, axis=0)[middle]
    merged_C: npt.NDArray[np.int64] = np.maximum(before_C, reported_C)
    return merged_C
