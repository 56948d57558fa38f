"""DP-FedAvg mean: clipping weights, Gaussian noise and the adaptive clip norm.

Shape suffixes: N updates, C consecutive coordinates of their mean.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from ...plan import SitePrivacy
from .adaptive_clipping import adapt_clip_norm, count_deviation
from .gaussian import Doubles, add_noise, from_grid, to_grid

UPDATE, COUNT = "update", "updates within the bound"  # key derivation labels of two independent noise streams


@dataclass(frozen=True, slots=True)
class MeanNoise:
    """Reproducible Gaussian noise for a mean, applied block by block.

    Attributes:
        deviation: Standard deviation per coordinate of each noise vector.
        secrets: Secret of each noise vector, with 1 to add it or -1 to subtract it.
    """

    deviation: float
    secrets: tuple[tuple[bytes, int], ...] = field(repr=False)

    def __call__(self, start: int, mean_C: npt.NDArray[np.float32]) -> npt.NDArray[np.float32]:
        """Return the block that begins at coordinate ``start``, with noise added."""
        steps_C = mean_C.astype(np.float64)
        to_grid(steps_C, self.deviation)
        for secret, sign in self.secrets:
            add_noise(steps_C, secret, UPDATE, start=start, sign=sign)
        from_grid(steps_C, self.deviation)
        return steps_C.astype(np.float32)


def clipped_weights(norms_N: Doubles, clip_norm: float, expected: int) -> Doubles:
    """Return weights that clip each update to ``clip_norm`` and divide the sum by ``expected``.

    An update of norm 0 keeps its full weight, and one of infinite norm gets weight 0.
    """
    return np.asarray(clip_norm / np.maximum(norms_N, clip_norm) / expected)


def next_clip_norm(privacy: SitePrivacy, norms_N: Doubles, clip_norm: float, expected: int, secret: bytes) -> float:
    """Return the next round's clip norm. Adaptive clipping derives it from a noisy count of unclipped updates."""
    if privacy.clipping == "fixed":
        return clip_norm
    # every update adds ±1/2, so that the count's sensitivity is 1/2
    count = np.array([np.count_nonzero(norms_N <= clip_norm) - len(norms_N) / 2])
    spread = count_deviation(expected)
    to_grid(count, spread)
    add_noise(count, secret, COUNT)
    from_grid(count, spread)
    within = 0.5 + float(count[0]) / expected
    return adapt_clip_norm(clip_norm, within, privacy.quantile, privacy.clip_learning_rate)
