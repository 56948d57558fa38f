"""Evaluation plan for a mixing matrix, in which mixtures share their common partial sums.

A mixture is a weighted sum of the rows, accumulated in row order. Mixtures whose first k weights are equal have the
same partial sum after k rows, so it is computed once. Nothing is reordered or subtracted: each mixture has the bits of
``Kernel.weighted_sum``, and a row of weight 0 cannot affect it, however large its values are.

Shape suffixes: N rows, M mixtures, S steps, T terms of all steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True, slots=True, eq=False)
class Mixing:
    """Mixing matrix with the steps that evaluate it. Create one with ``plan_mixing``.

    The steps work on float64 slots. The first N hold the scaled rows, the next holds zeros, and the others hold
    partial sums.

    Attributes:
        mix_MN: Weights of the rows in each mixture.
        num_slots: Number of slots.
        scales_N: Factor by which each row is multiplied when it is loaded.
        steps_S2: Number of terms (at least 1) and target of each step. A step adds its terms in order, from +0. A
            target below ``num_slots`` is a slot, and ``num_slots + m`` is mixture m.
        sources_T: Slot that each term reads.
        weights_T: Factor of each term, or None if all are 1.
    """

    mix_MN: npt.NDArray[np.float64]
    num_slots: int
    scales_N: npt.NDArray[np.float64]
    steps_S2: npt.NDArray[np.int32]
    sources_T: npt.NDArray[np.int32]
    weights_T: npt.NDArray[np.float64] | None


def plan_mixing(mix_MN: npt.NDArray[np.float64]) -> Mixing:
    """Plan the mixtures by a depth-first walk of the prefix tree of their weights. Requires M >= 1."""
    num_mixtures, num_rows = mix_MN.shape
    num_slots = num_rows + num_mixtures  # slot N + k holds the partial sum at depth k of the tree, which is 0 for k = 0
    matrix: list[list[float]] = mix_MN.tolist()
    steps: list[tuple[int, int]] = []
    sources: list[int] = []
    weights: list[float] = []
    # Each entry has mixtures in lexicographic order, the number of rows already summed, and the number of partial
    # sums on the path. The last of those sums is the one to continue.
    pending = [(sorted(range(num_mixtures), key=matrix.__getitem__), 0, 0)]
    while pending:
        mixtures, start, depth = pending.pop()
        first, last = matrix[mixtures[0]], matrix[mixtures[-1]]
        stop = num_rows
        if len(mixtures) > 1:
            stop = next((row for row in range(start, num_rows) if first[row] != last[row]), num_rows)
        added = [row for row in range(start, stop) if first[row]]
        if added or len(mixtures) == 1:
            resumed = [num_rows + depth] if depth or not added else []
            sources += resumed + added
            weights += [1.0] * len(resumed) + [first[row] for row in added]
            depth += 1
            target = num_slots + mixtures[0] if len(mixtures) == 1 else num_rows + depth
            steps.append((len(resumed) + len(added), target))
        if stop < num_rows:
            branches = groupby(mixtures, {mixture: matrix[mixture][stop] for mixture in mixtures}.get)
            pending += [(list(branch), stop, depth) for _, branch in branches]
        elif len(mixtures) > 1:  # identical mixtures
            pending += [([mixture], stop, depth) for mixture in mixtures]
    steps_S2, sources_T = np.array(steps, np.int32), np.array(sources, np.int32)
    # Usually each row has one non-zero weight in all mixtures, so it needs only one multiplication.
    scales_N = mix_MN.max(axis=0).astype(np.float64)
    if ((mix_MN == scales_N) | (mix_MN == 0)).all():
        return Mixing(mix_MN, num_slots, scales_N, steps_S2, sources_T, None)
    return Mixing(mix_MN, num_slots, np.ones(num_rows), steps_S2, sources_T, np.array(weights, np.float64))
