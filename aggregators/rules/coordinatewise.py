"""Coordinate-wise rules: median, trimmed mean and mean around the median.

An outlier in one coordinate is discarded in that coordinate only. Each coordinate may come from different sites, so on
non-IID data the result can be far from every update. Nearest-neighbour mixing reduces this effect.

Shape suffixes: N updates.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ..decision import Closest, Coordinatewise, Decision, Middle
from ..protocols import Reference, require_count, require_sites


@dataclass(frozen=True, slots=True)
class Median:
    """Coordinate-wise median (Yin et al. 2018, definition 1). Requires n > 2f.

    For even n it is the mean of the two middle values.

    Attributes:
        f: Number of Byzantine sites to tolerate. It does not change the median. If None, any n is accepted.
    """

    f: int | None = None
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        if self.f is not None:
            require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f."""
        f = self.f or 0
        require_sites("median", n, f, 2 * f + 1)

    def decide(self, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Take the median of each coordinate."""
        n = len(shares_N)
        self.require(n)
        return _decide_coordinatewise(Middle((n - 1) // 2), n)


@dataclass(frozen=True, slots=True)
class TrimmedMean:
    """Coordinate-wise trimmed mean (Yin et al. 2018, definition 2). Requires n > 2f.

    Attributes:
        f: Number of Byzantine sites to tolerate, and of values trimmed at each end. It is a count, not a fraction.
    """

    f: int
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f."""
        require_sites("trimmed-mean", n, self.f, 2 * self.f + 1)

    def decide(self, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Average the n - 2f middle values of each coordinate."""
        n = len(shares_N)
        self.require(n)
        return _decide_coordinatewise(Middle(self.f), n)


@dataclass(frozen=True, slots=True)
class MeanAroundMedian:
    """Coordinate-wise mean around the median (MeaMed: Xie, Koyejo & Gupta 2018). Requires n > 2f.

    Attributes:
        f: Number of Byzantine sites to tolerate. The f values farthest from each median are discarded.
    """

    f: int
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f."""
        require_sites("meamed", n, self.f, 2 * self.f + 1)

    def decide(self, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Average the n - f values closest to the median of each coordinate."""
        n = len(shares_N)
        self.require(n)
        return _decide_coordinatewise(Closest(n - self.f), n)


def _decide_coordinatewise(statistic: Middle | Closest, n: int) -> Decision:
    indices = tuple(range(n))
    return Decision(Coordinatewise(statistic, indices), indices)
