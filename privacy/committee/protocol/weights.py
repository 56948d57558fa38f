"""The integer weights of a weighted sum, and their cap for sites whose limits forbid exposure.

Every operation here is exact or correctly rounded, so that all machines compute the same integers.
Shape suffixes: K admitted uploads.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from ..limits import MAX_WEIGHT_RATIO
from ..mpc.weighted import UNIT_WEIGHT

# A weight is within 0.1% of the rule's. Every three further bits would add a shifted copy of the row to the circuit.
SIGNIFICANT_BITS: Final = 10


@dataclass(frozen=True, slots=True)
class IntegerWeights:
    """The weights of the admitted uploads in a weighted sum.

    Attributes:
        integers: From 0 to ``UNIT_WEIGHT``.
        unit: The real weight that ``UNIT_WEIGHT`` stands for.
        is_capped: Whether a site's limits lowered its weight.
    """

    integers: tuple[int, ...]
    unit: float
    is_capped: bool = False

    @property
    def real(self) -> npt.NDArray[np.float64]:
        """The real weights."""
        return np.array(self.integers, np.float64) * (self.unit / UNIT_WEIGHT)

    def normalise(self) -> IntegerWeights:
        """Return the same integers for real weights that sum to 1."""
        return IntegerWeights(self.integers, UNIT_WEIGHT / max(1, sum(self.integers)), self.is_capped)


def round_weights(weights_K: npt.NDArray[np.float64], *, down: bool = False) -> IntegerWeights:
    """Round a rule's weights, keeping their sum. The largest becomes ``UNIT_WEIGHT``.

    With ``down``, not even a tiny weight grows by more than 0.1% relative to the largest.
    """
    if not (largest := float(weights_K.max())) > 0:
        return IntegerWeights((0,) * len(weights_K), 0.0)
    mantissas_K, exponents_K = np.frexp(np.maximum(weights_K, 0) / largest * UNIT_WEIGHT)
    rounded_K = np.ldexp(np.rint(mantissas_K * 2**SIGNIFICANT_BITS), exponents_K - SIGNIFICANT_BITS)
    integers_K = np.floor(rounded_K) if down else np.rint(rounded_K)
    integers = tuple(int(weight) for weight in integers_K)
    return IntegerWeights(integers, float(weights_K.sum()) * UNIT_WEIGHT / sum(integers))


def cap_weights(weights: IntegerWeights, staleness: Sequence[int], ranks: Sequence[int]) -> IntegerWeights:
    """Lower the weights of protected uploads until none has more than ``MAX_WEIGHT_RATIO`` times that of its rank.

    The other weights are not raised in return, because that would also raise a Byzantine update's.

    Args:
        staleness: The factor by which each site has already scaled its update, in any common unit.
        ranks: For each upload, the r for which the r-th largest weight bounds its own, or 0 if it is not protected.
    """
    integers = weights.integers
    while True:  # sites may have different ranks, so that one cap lowers the bound of another
        effective = sorted((w * factor for w, factor in zip(integers, staleness, strict=True)), reverse=True)
        bounds = [MAX_WEIGHT_RATIO * effective[rank - 1] if rank <= len(effective) else 0 for rank in ranks]
        capped = tuple(
            min(weight, bound // factor) if rank else weight
            for weight, bound, factor, rank in zip(integers, bounds, staleness, ranks, strict=True)
        )
        if capped == integers:
            return IntegerWeights(integers, weights.unit, integers != weights.integers)
        integers = capped
