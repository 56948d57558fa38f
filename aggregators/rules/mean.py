"""FedAvg: the weighted mean of the updates.

Shape suffixes: N updates. In the formula, Δ_k is site k's update and p_k its input weight (``shares_N``).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ..decision import Decision, WeightedSum
from ..protocols import Reference, require_updates


@dataclass(frozen=True, slots=True)
class Mean:
    """Weighted mean Δ = Σ p_k Δ_k (FedAvg: McMahan et al. 2017, algorithm 1, applied to model differences).

    It has no options and is not robust: one Byzantine update can move it arbitrarily far.
    """

    weighable: ClassVar[bool] = True
    reference: ClassVar[Reference] = "none"

    @property
    def f(self) -> int:
        """Number of Byzantine sites tolerated, always 0."""
        return 0

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` if there is no update."""
        require_updates("the mean", n, 1, "an update")

    def decide(self, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Use the input weights unchanged."""
        return Decision(WeightedSum(shares_N), tuple(np.flatnonzero(shares_N).tolist()))
