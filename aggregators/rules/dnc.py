"""Divide-and-conquer (DnC): spectral filtering of outliers.

Shape suffixes: N updates, S samples of coordinates. In formulas, D is the matrix of squared distances.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ..decision import Decision, decide_mean
from ..geometry import Geometry
from ..protocols import Reference, require_count, require_positive, require_sites


@dataclass(frozen=True, slots=True)
class DivideAndConquer:
    """Divide-and-conquer (DnC: Shejwalkar & Houmansadr 2021, algorithm 2). Requires n > 2f and n > ⌈c f⌉.

    Each iteration samples coordinates, scores the centred updates by their squared projection on the first principal
    component, and drops the ⌈c f⌉ highest (on ties, the highest index). The result is the mean of the updates that
    survive the most iterations. This equals the paper's intersection unless that is empty. The reported scores are
    averaged over the iterations.

    The guarantee needs an assumption on the honest covariance. One extreme update can determine the principal component
    and hide a second one, so combine this rule with a norm bound.

    Attributes:
        f: Number of Byzantine sites to tolerate.
        iterations: Number of coordinate samples.
        c: Filtering factor: each iteration drops ⌈c f⌉ updates.
        coordinates: Number of coordinates per sample.
    """

    f: int
    iterations: int = 1
    c: float = 1.0
    coordinates: int = 10_000
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        require_count("f", self.f)
        require_count("iterations", self.iterations, at_least=1)
        require_count("coordinates", self.coordinates, at_least=1)
        require_positive("c", self.c)

    @property
    def samples(self) -> int:
        """Number of coordinate samples, one per iteration."""
        return self.iterations

    @property
    def num_dropped(self) -> int:
        """Number of updates dropped in each iteration."""
        return math.ceil(round(self.c * self.f, 9))  # 1.1 * 10 is 11.000000000000002

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f and n > ⌈c f⌉."""
        require_sites("dnc", n, self.f, 2 * self.f + 1)
        require_sites(f"dnc with c = {self.c:g}", n, self.f, self.num_dropped + 1)

    def judge_samples(self, geometries: Sequence[Geometry], shares_N: npt.NDArray[np.float64]) -> Decision:
        """Average the updates that survive in the most samples."""
        n = len(shares_N)
        self.require(n)
        scores_SN = np.array([outlier_scores(geometry.squared_NN) for geometry in geometries])
        kept_SN = np.argsort(scores_SN, axis=1, kind="stable")[:, : n - self.num_dropped]
        times_kept_N = np.bincount(kept_SN.ravel(), minlength=n)
        chosen = np.flatnonzero(times_kept_N == times_kept_N.max())
        return decide_mean(chosen.tolist(), scores_SN.mean(axis=0))


def outlier_scores(squared_NN: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """Return the squared projection (σ₁ u_i)² of each centred row on the first principal component.

    σ₁² and u are the top eigenpair of the Gram matrix -½ J D J, where J = I - 11ᵀ/n. An infinite distance is replaced
    by 1e5 times the largest finite one, which dominates the component but leaves precision for the other rows.
    """
    finite_NN = squared_NN[np.isfinite(squared_NN)]
    squared_NN = np.minimum(squared_NN, 1e10 * (finite_NN.max() or 1.0))
    centred_NN = squared_NN - squared_NN.mean(axis=0)
    values, vectors = np.linalg.eigh((centred_NN - centred_NN.mean(axis=1, keepdims=True)) / -2)
    return np.asarray(max(values[-1], 0) * vectors[:, -1] ** 2)
