"""A mean of clipped updates with noise: what each update weighs, what is added, and how the bound moves.

Shape suffixes: N updates, C some coordinates of their mean, one after the other.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from ...plan import SitePrivacy
from .adaptive_clipping import adapt_clip_norm, count_deviation
from .gaussian import Doubles, add_noise, from_grid, to_grid

UPDATE, COUNT = "update", "updates within the bound"  # each has a stream of noise of its own


@dataclass(frozen=True, slots=True)
class MeanNoise:
    """Noise for a mean, the same again for the same coordinates.

    Attributes:
        deviation: its standard deviation in each coordinate, or of several that are added that of each.
        secrets: what it is made of, each with 1 if it is added and -1 if it is taken away.
    """

    deviation: float
    secrets: tuple[tuple[bytes, int], ...] = field(repr=False)

    def __call__(self, start: int, mean_C: npt.NDArray[np.float32]) -> npt.NDArray[np.float32]:
        """The coordinates from ``start`` on, noised."""
        steps_C = mean_C.astype(np.float64)
        to_grid(steps_C, self.deviation)
        for secret, sign in self.secrets:
            add_noise(steps_C, secret, UPDATE, start=start, sign=sign)
        from_grid(steps_C, self.deviation)
        return steps_C.astype(np.float32)


def clipped_weights(norms_N: Doubles, clip_norm: float, expected: int) -> Doubles:
    """What each update weighs in a sum divided by ``expected``: no update adds more than ``clip_norm`` / ``expected``.

    One of norm 0 keeps its weight, and one whose norm is infinite has none.
    """
    return np.asarray(clip_norm / np.maximum(norms_N, clip_norm) / expected)


def next_clip_norm(privacy: SitePrivacy, norms_N: Doubles, clip_norm: float, expected: int, secret: bytes) -> float:
    """The next round's bound; how many norms were within this one's is noised."""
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
