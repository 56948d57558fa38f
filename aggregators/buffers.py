"""What becomes of what no rule looks at, floating buffers and counters, once a rule has decided about the updates.

Shape suffixes: U updates that enter, C counters.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import numpy.typing as npt

from .aggregator import Aggregator
from .decision import Combination, Coordinatewise, Decision, Middle, WeightedSum


def choose_buffer_combination(aggregator: Aggregator, decision: Decision, num_updates: int) -> Combination:
    """What to make of buffers and counters, which no rule looks at.

    As of the updates, where each coordinate has its own defence and where the rule withstands nobody
    anyway. Otherwise whoever sends unremarkable updates would choose them, so that it is the median
    over all updates that were not refused. Where no update weighs anything they stay as they are.
    """
    made = decision.combination
    defended = isinstance(made, Coordinatewise) and made.mix_MN is None
    if defended or aggregator.rule.f == 0 or not decision.selected:
        return made
    shown = tuple(index for index in range(num_updates) if index not in decision.refused)
    return Coordinatewise(Middle((len(shown) - 1) // 2), shown)


def normalise_combination(combination: Combination, num_updates: int) -> Combination | None:
    """The combination with weights that sum to 1, since a mean of variances is a variance only under
    such weights; None where no update weighs anything."""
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
    """The next counters: the largest of those before and of the updates that enter the combination.

    Where it goes by the coordinate the median (of two, the lower) takes the place of the updates' largest, which a
    single liar could choose.
    """
    if not len(values_UC):
        return before_C
    those_C = values_UC.max(axis=0)
    if isinstance(combination, Coordinatewise):
        middle = (len(values_UC) - 1) // 2
        those_C = np.partition(values_UC, middle, axis=0)[middle]
    found: npt.NDArray[np.int64] = np.maximum(before_C, those_C)
    return found
