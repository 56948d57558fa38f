"""Krum and Multi-Krum: selection of the updates that are closest to their neighbours.

Shape suffixes: N updates. In formulas, n is the number of updates and d the number of parameters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ...errors import TooFewExamples
from ..decision import Decision, decide_mean, decide_weighted_sum
from ..geometry import Geometry
from ..protocols import Reference, require_count, require_sites


@dataclass(frozen=True, slots=True)
class Krum:
    """Krum (Blanchard et al. 2017). Requires n >= 2f + 3.

    Selects the update with the lowest score s(i) = Σ ‖x_i - x_j‖², summed over the n - f - 2 other updates nearest to
    it. Ties go to the lowest index.

    The bound alone does not guarantee robustness. The proof also needs the mean update's norm to exceed √d times the
    honest standard deviation, times a factor that grows with n. Any n - f - 1 identical updates score 0 and win.
    Selecting one update does not reduce variance, so Krum is unsuitable for non-IID data.

    Attributes:
        f: Number of Byzantine sites to tolerate.
    """

    f: int
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n >= 2f + 3."""
        require_sites("krum", n, self.f, 2 * self.f + 3)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:  # noqa: ARG002 (unweighted)
        """Select the update with the lowest score."""
        self.require(geometry.num_updates)
        scores_N = krum_scores(geometry.squared_NN, geometry.num_updates - self.f - 2)
        return decide_mean([int(np.argmin(scores_N))], scores_N)


@dataclass(frozen=True, slots=True)
class MultiKrum:
    """Multi-Krum (Blanchard et al. 2017). Requires n >= 2f + 3 and n >= m + f + 2.

    Scores the updates once, as ``Krum`` does, and averages the best m by their input weights. An update of weight 0 is
    replaced by the next of the best n - f - 2. With weighting by examples, a selected Byzantine site can dominate the
    result by reporting a large count.

    Attributes:
        f: Number of Byzantine sites to tolerate.
        m: Number of updates to average. Defaults to the maximum, n - f - 2.
    """

    f: int
    m: int | None = None
    weighable: ClassVar[bool] = True
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        require_count("f", self.f)
        if self.m is not None:
            require_count("m", self.m, at_least=1)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n >= 2f + 3 and n >= m + f + 2."""
        require_sites("multi-krum", n, self.f, 2 * self.f + 3)
        if self.m is not None:
            require_sites(f"multi-krum with m = {self.m}", n, self.f, self.m + self.f + 2)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Average the m updates with the lowest scores by their input weights.

        Raises:
            TooFewExamples: The best n - f - 2 updates all have weight 0.
        """
        n = geometry.num_updates
        self.require(n)
        neighbours = n - self.f - 2
        scores_N = krum_scores(geometry.squared_NN, neighbours)
        trusted = np.argsort(scores_N, kind="stable")[:neighbours]
        chosen = trusted[shares_N[trusted] > 0][: self.m]
        if not chosen.size:
            raise TooFewExamples(
                f"the {neighbours} updates with the best multi-krum scores were trained on no examples",
                hint="check that the sites' data loaders find their data",
            )
        weights_N = np.zeros(n)
        weights_N[chosen] = shares_N[chosen] / shares_N[chosen].sum()
        return decide_weighted_sum(weights_N, scores_N)


def krum_scores(squared_NN: npt.NDArray[np.float64], neighbours: int) -> npt.NDArray[np.float64]:
    """Return each update's sum of squared distances to its ``neighbours`` nearest other updates."""
    others_NN = squared_NN.copy()
    np.fill_diagonal(others_NN, np.inf)  # exclude each update from its own neighbours, but not its duplicates
    others_NN.sort(axis=1)
    return np.asarray(others_NN[:, :neighbours].sum(axis=1))
