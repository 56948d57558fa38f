"""Values that break arithmetic rather than learning.

Lies about how much an update rests on.

Poison in the data: the update is honestly trained on labels that are not.

Noise instead of an update.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError
from .knowledge import Knowledge, Reals


def non_finite(known: Knowledge, *, value: float = math.nan) -> Reals:
    """The honest mean with NaN (or ±infinity) in one parameter.

    Aims at rules that rely on the order of NaN, and at sums: one such value makes the whole
    parameter NaN. Foedus's site refuses to send it and its server to take it.
    """
    row_D = known.mean
    row_D[np.random.default_rng(known.seed).integers(len(row_D))] = value
    return row_D


def huge(known: Knowledge, *, value: float = 1e30) -> Reals:
    """±value in every parameter, against the sign of the honest mean.

    Finite, so that no check for NaN finds it, but its square is beyond float32. Aims at distances:
    infinite minus infinite is NaN.
    """
    return np.where(known.mean > 0, -value, value)


CLAIMED_EXAMPLES = 10**12


def weight_inflation(
    num_examples_N: npt.ArrayLike, attackers: Sequence[int], claimed: int = CLAIMED_EXAMPLES
) -> npt.NDArray[np.int64]:
    """The numbers of examples, with ``claimed`` at the attackers' indices.

    Aims at every average by example: whoever claims 10¹² owns the result. Bounded by the plan's
    ``max_examples``, and without effect on rules that weigh all updates alike.
    """
    counts_N = np.array(num_examples_N, np.int64)
    counts_N[list(attackers)] = claimed
    return counts_N


def label_flip(labels_N: npt.ArrayLike, num_classes: int) -> npt.NDArray[np.int64]:
    """y → C - 1 - y for each of N examples (Tolpegin et al. 2020); twice gives the labels back.

    Hand a site's task these labels and it is an attacker; what it sends is then an ordinary update,
    and close to the honest ones where sites differ anyway.

    Args:
        labels_N: whole numbers from 0 to C - 1, of any dtype.
        num_classes: C.

    Raises:
        ConfigError: a label is no class.
    """
    given_N = np.asarray(labels_N)
    whole_N = given_N.astype(np.int64)
    wrong = (whole_N != given_N) | (whole_N < 0) | (whole_N >= num_classes)
    if wrong.any():
        raise ConfigError(f"a label is {given_N[wrong][0]}, expected a whole number from 0 to {num_classes - 1}")
    return num_classes - 1 - whole_N


def gaussian(known: Knowledge, *, sigma: float = 200.0) -> Reals:
    """N(0, σ²) per parameter, drawn for each attacker (Blanchard et al. 2017, with σ = 200).

    Aims at the mean; every rule that bounds an outlier withstands it.

    Raises:
        ConfigError: σ is negative.
    """
    if not sigma >= 0:
        raise ConfigError(f"sigma is {sigma}, expected 0 or more")
    draw = np.random.default_rng(known.seed)
    return sigma * draw.standard_normal((known.num_attackers, known.honest_HD.shape[1]))
