"""Pre-aggregation for non-IID data: nearest-neighbour mixing and bucketing.

Both replace the updates X by mixtures Y = W X, which are never materialised. The rule receives their distances, and its
weights are mapped back to the updates through W.

Shape suffixes: N updates, M mixtures, K neighbours, P points (updates, reference rows, origin), Q points after mixing.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from .geometry import Geometry, multiply_matrices
from .protocols import require_count, require_sites, require_updates


@dataclass(frozen=True, slots=True)
class NearestNeighbourMixing:
    """Nearest-neighbour mixing (NNM: Allouah et al. 2023). Requires n > 2f.

    Each update is replaced by the mean of its n - f nearest updates, including itself. Ties go to the lowest index.
    This draws honest non-IID updates together, which makes a following rule with the same f almost optimally robust.

    Attributes:
        f: Number of Byzantine sites to tolerate.
    """

    f: int
    needs_distances: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f."""
        require_sites("nnm", n, self.f, 2 * self.f + 1)

    def num_mixed(self, n: int) -> int:
        """Return the number of mixtures, which is n."""
        return n

    def mix(self, n: int, geometry: Geometry | None, seed: int) -> npt.NDArray[np.float64]:  # noqa: ARG002 (deterministic)
        """Return the n x n mixing matrix."""
        self.require(n)
        assert geometry is not None  # noqa: S101  (needs_distances is set)
        squared_NN = geometry.squared_NN.copy()
        np.fill_diagonal(squared_NN, -1)  # each update sorts before its duplicates
        nearest_NK = np.argsort(squared_NN, axis=1, kind="stable")[:, : n - self.f]
        mix_NN = np.zeros((n, n))
        np.put_along_axis(mix_NN, nearest_NK, 1 / (n - self.f), axis=1)
        return mix_NN


@dataclass(frozen=True, slots=True)
class Bucketing:
    """Bucketing: the means of random groups of updates (Karimireddy, He & Jaggi 2022, algorithm 1).

    It reduces the variance of honest non-IID updates. One Byzantine update corrupts its whole bucket, so the following
    rule must tolerate the same f among only ⌈n / size⌉ inputs.

    Attributes:
        size: Number of updates per bucket. The last bucket may be smaller.
    """

    size: int = 2
    needs_distances: ClassVar[bool] = False

    def __post_init__(self) -> None:
        require_count("the size of a bucket", self.size, at_least=1)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n >= 1."""
        require_updates("bucketing", n, 1, "an update")

    def num_mixed(self, n: int) -> int:
        """Return the number of buckets, ⌈n / size⌉."""
        return -(-n // self.size)

    def mix(self, n: int, geometry: Geometry | None, seed: int) -> npt.NDArray[np.float64]:  # noqa: ARG002
        """Return the ⌈n / size⌉ x n mixing matrix."""
        self.require(n)
        return bucket_matrix(np.random.default_rng(seed).permutation(n), self.size)


def bucket_matrix(order_N: npt.NDArray[np.intp], size: int) -> npt.NDArray[np.float64]:
    """Return the mixing matrix for buckets that are filled with the updates in the given order."""
    starts = range(0, len(order_N), size)
    mix_MN = np.zeros((len(starts), len(order_N)))
    for bucket_N, start in zip(mix_MN, starts, strict=True):
        members = order_N[start : start + size]
        bucket_N[members] = 1 / len(members)
    return mix_MN


def mix_geometry(geometry: Geometry, mix_MN: npt.NDArray[np.float64]) -> Geometry:
    """Return the geometry of the mixtures. The reference rows and the origin are unchanged.

    With squared distances D and A = W D Wᵀ, ‖y_i - y_j‖² = A_ij - (A_ii + A_jj) / 2. An infinite distance with non-zero
    weight makes the result infinite, except between identical mixtures. With zero weight it has no effect.
    """
    num_mixed, num_fixed = len(mix_MN), geometry.num_references + 1
    mix_QP = np.zeros((num_mixed + num_fixed, len(geometry.squared_PP)))
    mix_QP[:num_mixed, : geometry.num_updates] = mix_MN
    mix_QP[num_mixed:, geometry.num_updates :] = np.eye(num_fixed)
    infinite_PP = np.isinf(geometry.squared_PP)
    within_QQ = multiply_matrices(multiply_matrices(mix_QP, np.where(infinite_PP, 0, geometry.squared_PP)), mix_QP.T)
    spreads_Q = within_QQ.diagonal()
    squared_QQ = np.maximum(within_QQ - (spreads_Q[:, None] + spreads_Q[None, :]) / 2, 0)
    squared_QQ = (squared_QQ + squared_QQ.T) / 2  # remove the asymmetry caused by rounding
    infinite_QQ = (mix_QP != 0) @ infinite_PP @ (mix_QP != 0).T
    squared_QQ[infinite_QQ | infinite_QQ.diagonal()[:, None] | infinite_QQ.diagonal()[None, :]] = np.inf
    _, groups_Q = np.unique(mix_QP, axis=0, return_inverse=True)
    groups_Q = groups_Q.ravel()
    squared_QQ[groups_Q[:, None] == groups_Q[None, :]] = 0
    return Geometry(squared_QQ, geometry.num_references)
