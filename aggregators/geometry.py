"""What most rules decide by: how far the updates lie from each other and from where they started.

Shape suffixes: N updates, R reference rows, P = N + R + 1 points, the last of them the origin.

The angles under which the origin sees the updates, as far as distances tell.

Shape suffixes: V = N + R rows, the points without the origin.

Far updates brought within reach, so that they cannot blind the arithmetic.

A rule that moves step by step asks how far an update x_i is from v = Σ λ_j x_j. With Σ λ_j = 1
that follows from the squared distances D alone:

    ‖v - x_i‖² = (D λ)_i - ½ λᵀ D λ.

One liar at 1e17 makes entries of 1e34 beside honest ones of 1, the difference loses every digit,
and the rule goes wherever rounding leads. So before the first step an update x_j at a distance R
beyond T from a centre c is replaced by

    y_j = c + (T / R) (x_j - c),

which pulls in the same direction: the rules that use this look at the direction of what is far,
and hardly at how far it is. What such a rule then gives y_j is x_j's by the factor T / R, and the
rest is the centre's. R may be infinite; the factor is 0.

The distances of y_j follow from inner products about the centre,

    ⟨x_i - c, x_j - c⟩ = (D_ci + D_cj - D_ij) / 2.

They too are differences of numbers of size R², and beyond some R no more than rounding, which a
liar may steer. Each is therefore held to what an angle can be, at most the product of the two
lengths, and is 0 where a distance is infinite: an unknown direction is still the direction of one
update, with no more pull than it is due.

Shape suffixes: P points.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True, slots=True, eq=False)
class Geometry:
    """The squared distances between N updates, R further rows and the origin.

    The origin is the model the updates started from, so that norms and inner products follow:
    ‖x_i‖² = D_i0 and ⟨x_i, x_j⟩ = (D_i0 + D_j0 - D_ij) / 2.

    Attributes:
        squared_PP: float64, symmetric, never negative, never NaN; infinite where two rows are
            finite but farther apart than float32 can square.
        num_references: R, the rows that are no update of the round: a trusted one, an earlier aggregate.
    """

    squared_PP: npt.NDArray[np.float64]
    num_references: int = 0

    @property
    def num_updates(self) -> int:
        """N."""
        return len(self.squared_PP) - self.num_references - 1

    @property
    def squared_NN(self) -> npt.NDArray[np.float64]:
        """The squared distances between the updates alone."""
        return self.squared_PP[: self.num_updates, : self.num_updates]

    @property
    def norms_N(self) -> npt.NDArray[np.float64]:
        """‖x_i‖ of each update."""
        return np.asarray(np.sqrt(self.squared_PP[: self.num_updates, -1]))

    def without(self, indices: Collection[int]) -> Geometry:
        """The geometry of the other updates."""
        gone = set(indices)
        kept = [point for point in range(len(self.squared_PP)) if point not in gone]
        return Geometry(self.squared_PP[np.ix_(kept, kept)], self.num_references)

    @property
    def cliques(self) -> tuple[tuple[int, ...], ...]:
        """The groups of two or more updates at no distance that float32 can square, by lowest index: free riders,
        or one site under several names."""
        equal_NN = self.squared_NN == 0
        groups = {tuple(np.flatnonzero(row_N).tolist()) for row_N in equal_NN}
        return tuple(sorted(group for group in groups if len(group) > 1))


# T, in units of the distances that count: D is then 1e10 of their squares at most, which leaves float64 six digits.
MAX_DISTANCE_RATIO = 1e5


@dataclass(frozen=True, slots=True, eq=False)
class ClippedPoints:
    """Points of which none is farther from the centre than the reach.

    Attributes:
        squared_PP: float64, their squared distances, all finite.
        factors_P: T / R of those that were brought nearer, 1 for the others.
        centre: the index of the centre.
    """

    squared_PP: npt.NDArray[np.float64]
    factors_P: npt.NDArray[np.float64]
    centre: int

    def squared_distances(self, weights_P: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        """‖Σ λ_j y_j - y_i‖² of every point, for weights λ that sum to 1."""
        mixed_P = self.squared_PP @ weights_P
        return np.asarray(np.maximum(mixed_P - weights_P @ mixed_P / 2, 0))

    def to_original_weights(self, weights_P: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        """The weights of the points as they were that give the same sum."""
        kept_P = weights_P * self.factors_P
        kept_P[self.centre] += np.sum(weights_P * (1 - self.factors_P))
        return kept_P


def clip_to_radius(squared_PP: npt.NDArray[np.float64], centre: int, reach: float) -> ClippedPoints:
    """Bring the points that are farther than ``reach`` from one of them within reach."""
    squared_P = squared_PP[centre]
    lengths_P = np.sqrt(squared_P)
    far_P = lengths_P > reach
    factors_P = np.ones_like(lengths_P)
    factors_P[far_P] = reach / lengths_P[far_P]
    lengths_P = np.minimum(lengths_P, reach)
    with np.errstate(invalid="ignore"):  # of an infinity and another
        inner_PP = (squared_P[:, None] + squared_P[None, :] - squared_PP) / 2
    inner_PP = np.where(np.isfinite(inner_PP), inner_PP, 0) * np.outer(factors_P, factors_P)
    most_PP = np.outer(lengths_P, lengths_P)
    nearer_PP = np.add.outer(lengths_P**2, lengths_P**2) - 2 * np.clip(inner_PP, -most_PP, most_PP)
    nearer_PP = np.where(np.logical_or.outer(far_P, far_P), nearer_PP, squared_PP)
    np.fill_diagonal(nearer_PP, 0)
    return ClippedPoints(nearer_PP, factors_P, centre)


def cosines(geometry: Geometry) -> npt.NDArray[np.float64]:
    """cos(x_i, x_j) of every pair of updates and reference rows: float64, within [-1, 1].

    It is 0 where there is no direction to compare: a row of norm 0 or infinity, or two rows of
    which one is more than 1e5 times as long as the other. Of such a pair the distances hold the
    longer one alone, and what they say of the angle is rounding, which a liar could steer.
    """
    squared_V = geometry.squared_PP[:-1, -1]
    norms_V = np.sqrt(squared_V)
    has_direction_V = (norms_V > 0) & np.isfinite(norms_V)
    comparable_VV = norms_V[:, None] <= MAX_DISTANCE_RATIO * norms_V[None, :]
    seen_VV = comparable_VV & comparable_VV.T & has_direction_V[:, None] & has_direction_V[None, :]
    first, second = np.nonzero(seen_VV)
    products = (squared_V[first] + squared_V[second] - geometry.squared_PP[first, second]) / 2
    cosines_VV = np.zeros(seen_VV.shape)
    cosines_VV[first, second] = np.clip(products / (norms_V[first] * norms_V[second]), -1, 1)
    return cosines_VV
