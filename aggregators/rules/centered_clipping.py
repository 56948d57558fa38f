"""Centred clipping: updates are clipped around the previous aggregate and averaged.

Shape suffixes: N updates, P = N + 1 points (the last is the starting point). x_i is an update, v the aggregate.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ..decision import Decision, decide_weighted_sum
from ..geometry import MAX_DISTANCE_RATIO, Geometry, clip_to_radius
from ..protocols import Reference, require_count, require_positive, require_sites


@dataclass(frozen=True, slots=True)
class CenteredClipping:
    """Centred clipping (Karimireddy, He & Jaggi 2021). Requires n > 2f.

    Iterates v ← v + (1/n) Σ (x_i - v) min(1, τ / ‖x_i - v‖), starting from the reference row (the previous aggregate)
    or else from the origin. The starting point keeps any weight that the updates do not get. Updates farther than 1e5 τ
    from it are first clipped to that radius. Scores are the distances from the final v.

    The theorem also assumes f / n up to about 0.1, a start near the honest mean, a τ that matches the spread of the
    updates, and client momentum. Each iteration moves v by at most τ, so recovery from a distant start is slow.

    Attributes:
        clip: Clipping radius τ.
        iterations: Number of iterations per round.
        f: Number of Byzantine sites to tolerate. If None, any number of sites is accepted.
    """

    clip: float
    iterations: int = 1
    f: int | None = None
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "optional"

    def __post_init__(self) -> None:
        if self.f is not None:
            require_count("f", self.f)
        require_count("iterations", self.iterations, at_least=1)
        require_positive("clip", self.clip)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f."""
        f = self.f or 0
        require_sites("centered-clipping", n, f, 2 * f + 1)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:  # noqa: ARG002 (unweighted)
        """Compute the weights of the updates, and of the reference row if any, in the final v."""
        n = geometry.num_updates
        self.require(n)
        used = [*range(n), n if geometry.num_references else -1]
        points = clip_to_radius(geometry.squared_PP[np.ix_(used, used)], n, MAX_DISTANCE_RATIO * self.clip)
        weights_P = np.append(np.zeros(n), 1.0)
        for _ in range(self.iterations):
            distances_N = np.sqrt(points.squared_distances(weights_P)[:n])
            moves_N = self.clip / np.maximum(distances_N, self.clip) / n
            weights_P *= 1 - moves_N.sum()
            weights_P[:n] += moves_N
        distances_N = np.sqrt(points.squared_distances(weights_P)[:n])
        from_start_N = np.sqrt(geometry.squared_PP[used[-1], :n])
        scores_N = np.where(points.factors_P[:n] < 1, from_start_N, distances_N)
        weights_P = points.to_original_weights(weights_P)
        return decide_weighted_sum(weights_P if geometry.num_references else weights_P[:n], scores_N)
