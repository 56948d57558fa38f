"""Geometric median: the point that minimises the sum of distances to the updates.

Shape suffixes: N updates, P points.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError
from ..decision import Decision, decide_weighted_sum
from ..geometry import MAX_DISTANCE_RATIO, Geometry, clip_to_radius
from ..protocols import Reference, require_count, require_sites

_MAX_PERIOD = 16  # longest cycle of iterates to detect
_AUTO_SMOOTHING = 0.45  # chosen on a validation split: less loses a rare class, more helps an attacker among four sites


@dataclass(frozen=True, slots=True)
class GeometricMedian:
    """Geometric median (RFA: Pillutla, Kakade & Harchaoui 2022, algorithm 2). Requires n > 2f.

    Minimises Σ α_i ‖z - x_i‖ for input weights α by smoothed Weiszfeld steps on the coefficients of z:
    z ← Σ β_i x_i / Σ β_i with β_i = α_i / max(ν, ‖z - x_i‖). Scores are the distances from the result.

    The start and scale come from the smallest ball around an update that holds over half of the weight, and therefore
    an honest update. With s its radius, the iteration starts from the mean of the updates clipped to that ball, and
    treats updates beyond 1e5 s as being at that distance. If s = 0, the ball's centre is the median.

    Byzantine sites must hold less than half of the weight. They can still cause a bounded shift that grows with the
    spread of the honest updates.

    With ``smoothing="auto"``, ν = 0.45 s √((n - f) / f). Updates within ν of the result get equal weights, so an honest
    site with unusual data keeps its influence, and a more distant update counts as if it were clipped to ν. The radius
    grows with n / f as that of centered clipping does (Karimireddy, He & Jaggi 2021), because each attacker then has
    less weight.

    Attributes:
        f: Number of Byzantine sites to tolerate. If None, any number of sites is accepted.
        iterations: Number of Weiszfeld steps.
        smoothing: ν / s, from 1e-12 to 1, or "auto". It is relative, so that the result scales with the updates.
    """

    f: int | None = None
    iterations: int = 100
    smoothing: float | Literal["auto"] = 1e-6
    weighable: ClassVar[bool] = True
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        if self.f is not None:
            require_count("f", self.f)
        require_count("iterations", self.iterations, at_least=1)
        is_number = isinstance(self.smoothing, int | float) and not isinstance(self.smoothing, bool)
        if self.smoothing != "auto" and not (is_number and 1e-12 <= self.smoothing <= 1):
            raise ConfigError(f'smoothing is {self.smoothing!r}, expected a number from 1e-12 to 1, or "auto"')

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f."""
        f = self.f or 0
        require_sites("geometric-median", n, f, 2 * f + 1)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Compute the weights of the updates in the geometric median."""
        return self.weigh(geometry.squared_NN, shares_N)

    def weigh(self, squared_NN: npt.NDArray[np.float64], shares_N: npt.NDArray[np.float64]) -> Decision:
        """Compute the weights from the squared distances between the updates, and input weights that sum to 1."""
        self.require(len(squared_NN))
        centre, scale = _find_majority_ball(squared_NN, shares_N)
        from_centre_N = np.sqrt(squared_NN[centre])
        weights_N = np.zeros_like(shares_N)
        weights_N[centre] = 1
        if scale == 0 or math.isinf(scale):  # infinite: no majority lies within a finite radius
            return decide_weighted_sum(weights_N, from_centre_N)
        points = clip_to_radius(squared_NN, centre, MAX_DISTANCE_RATIO * scale)
        clipped_N = shares_N * np.minimum(1, scale / np.maximum(from_centre_N, scale))
        weights_N = clipped_N + (1 - clipped_N.sum()) * weights_N
        radius = self.relative_radius(len(squared_NN)) * scale

        def step(current_N: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
            return weiszfeld_step(np.sqrt(points.squared_distances(current_N)), shares_N, radius)

        weights_N = _iterate(step, weights_N, self.iterations)
        distances_N = np.sqrt(points.squared_distances(weights_N))
        scores_N = np.where(points.factors_P < 1, from_centre_N, distances_N)
        return decide_weighted_sum(points.to_original_weights(weights_N), scores_N)

    def relative_radius(self, n: int) -> float:
        """Return ν / s for n updates. If ``f`` is None, "auto" assumes the largest minority."""
        if self.smoothing != "auto":
            return self.smoothing
        f = max(1, (n - 1) // 2 if self.f is None else self.f)
        return _AUTO_SMOOTHING * math.sqrt(max(n - f, 1) / f)


def weiszfeld_step(
    distances_P: npt.NDArray[np.float64], shares_P: npt.NDArray[np.float64], smoothing: float
) -> npt.NDArray[np.float64]:
    """Return the weights of the next iterate, given the points' distances from the current one."""
    beta_P = shares_P / np.maximum(distances_P, smoothing)
    return np.asarray(beta_P / beta_P.sum())


def _iterate(
    step: Callable[[npt.NDArray[np.float64]], npt.NDArray[np.float64]], start_N: npt.NDArray[np.float64], count: int
) -> npt.NDArray[np.float64]:
    """Return exactly the result of ``count`` steps, but stop computing once an iterate repeats bit for bit.

    At convergence, rounding leaves a fixed point or a short cycle, and the remaining steps only go around it.
    """
    current_N, recent = start_N, deque[bytes](maxlen=_MAX_PERIOD)
    for done in range(count):
        bits = current_N.tobytes()
        if bits in recent:
            cycle = list(recent)[recent.index(bits) :]
            return np.frombuffer(cycle[(count - done) % len(cycle)]).copy()
        recent.append(bits)
        current_N = step(current_N)
    return current_N


def _find_majority_ball(squared_NN: npt.NDArray[np.float64], shares_N: npt.NDArray[np.float64]) -> tuple[int, float]:
    """Return the centre and radius of the smallest ball around an update that holds over half of the weight."""
    nearest_NN = np.argsort(squared_NN, axis=1, kind="stable")
    # The margin keeps rounding from turning exactly half into a majority.
    enough_NN = np.cumsum(shares_N[nearest_NN], axis=1) > 0.5 + 1e-9
    farthest_N = np.take_along_axis(nearest_NN, enough_NN.argmax(axis=1)[:, None], axis=1)
    radii_N = np.sqrt(np.take_along_axis(squared_NN, farthest_N, axis=1)[:, 0])
    radii_N[shares_N == 0] = np.inf
    centre = int(np.argmin(radii_N))
    return centre, float(radii_N[centre])
