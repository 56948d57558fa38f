"""FoolsGold: a Sybil defence that down-weights sites with similar update histories.

Shape suffixes: N updates.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ..decision import Decision, decide_weighted_sum
from ..geometry import Geometry, cosines
from ..protocols import Reference, require_count, require_sites

EPSILON = 1e-5  # added to divisors and inside the logarithm, as in the authors' code
COSINE_TOLERANCE = 1e-6  # precision of 1 - cosine when distances are sums of float32 squares


@dataclass(frozen=True, slots=True)
class FoolsGold:
    """FoolsGold (Fung et al. 2020, algorithm 1). Requires n > f.

    Let cos_ij be the cosine similarity of two sites' cumulative updates, and v_i = max(0, max_j≠i cos_ij). Pardoning
    multiplies cos_ij by v_i / v_j if v_j > v_i, which protects an honest site that resembles a Sybil. Then
    α_i = 1 - max_j cos_ij is clipped to [0, 1] and divided by its maximum. The weights are ln(α_i / (1 - α_i)) + ½,
    clipped to [0, 1] and normalised.

    If every α_i is 0, the paper divides by zero; here the weights are equal. Scores are 1 minus
    the unnormalised weight.

    It defends against any number of colluding Sybils, but nothing else: a lone attacker gets full weight whatever its
    norm, and honest sites with IID data look like Sybils. A history whose squared norm overflows float32 gets weight 0.

    Attributes:
        f: Number of Byzantine sites to tolerate. If None, any number of sites is accepted.
    """

    f: int | None = None
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "history"

    def __post_init__(self) -> None:
        if self.f is not None:
            require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > f."""
        f = self.f or 0
        require_sites("foolsgold", n, f, f + 1)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:  # noqa: ARG002 (unweighted)
        """Weight the updates, given the geometry of the sites' cumulative updates."""
        n = geometry.num_updates
        self.require(n)
        similarity_NN = cosines(geometry)[:n, :n]
        np.fill_diagonal(similarity_NN, 0)
        max_N = similarity_NN.max(axis=1) + EPSILON  # never below the 0 of the diagonal
        pardoned_NN = similarity_NN * np.minimum(1, max_N[:, None] / max_N[None, :])
        alpha_N = np.clip(1 - pardoned_NN.max(axis=1), 0, 1)
        alpha_N[np.isinf(geometry.norms_N)] = 0  # the direction is unknown, so assume a Sybil
        if alpha_N.max() < COSINE_TOLERANCE:
            weights_N = np.ones(n)
        else:
            alpha_N /= alpha_N.max()
            with np.errstate(divide="ignore"):  # α = 1 gives infinity, which is clipped to 1
                weights_N = np.clip(np.log(alpha_N / (1 - alpha_N) + EPSILON) + 0.5, 0, 1)
        return decide_weighted_sum(weights_N / weights_N.sum(), 1 - weights_N)
