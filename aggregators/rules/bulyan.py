"""Bulyan: iterated Krum selection, followed by a coordinate-wise mean around the median.

Shape suffixes: N updates, R updates not yet selected. In formulas, n is the number of updates and d the
number of parameters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Literal, TypeAlias, get_args

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError
from ..decision import Closest, Coordinatewise, Decision, decide_mean
from ..geometry import Geometry
from ..protocols import Reference, require_count, require_sites
from .krum import krum_scores

Selections: TypeAlias = Literal["n-2f-2", "n-2f"]


@dataclass(frozen=True, slots=True)
class Bulyan:
    """Bulyan (El Mhamdi, Guerraoui & Rouault 2018). Requires n >= 4f + 3.

    The first stage selects θ updates one at a time, by running Krum on the r remaining updates with max(1, r - f - 2)
    neighbours. Unlike in Multi-Krum, the scores are recomputed after each selection. The second stage averages the
    θ - 2f values closest to each coordinate's median. At n = 4f + 3 that is only 1 or 3 values, so the result is noisy
    near the bound. The reported scores are the Krum scores over all n updates.

    Attributes:
        f: Number of Byzantine sites to tolerate.
        selections: θ. "n-2f-2" follows the authors' code and keeps Krum's bound of 2f + 3 candidates in every step.
            "n-2f" follows the paper. Its last step uses f - 1 neighbours among 2f + 1 updates, so one of f identical
            Byzantine updates is selected with score 0; the second stage still limits its effect.
    """

    f: int
    selections: Selections = "n-2f-2"
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        _require_parameters(self.f, self.selections)

    @property
    def first_stage(self) -> BulyanSelection:
        """Selection stage as a separate rule."""
        return BulyanSelection(self.f, self.selections)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n >= 4f + 3."""
        require_sites("bulyan", n, self.f, 4 * self.f + 3)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:
        """Select θ updates and combine them coordinate-wise."""
        self.require(geometry.num_updates)
        first = self.first_stage.judge(geometry, shares_N)
        return replace(first, combination=self.second_stage(first.selected))

    def second_stage(self, chosen: Sequence[int]) -> Coordinatewise:
        """Average all but the 2f values farthest from each coordinate's median. Needs more than 2f rows."""
        count = len(chosen)
        require_sites("the second stage of bulyan", count, self.f, 2 * self.f + 1)
        return Coordinatewise(Closest(count - 2 * self.f), tuple(chosen))


@dataclass(frozen=True, slots=True)
class BulyanSelection:
    """Mean of the updates selected by the first stage of ``Bulyan``. Requires n >= 4f + 3.

    Without the coordinate-wise second stage, it is only as robust as Multi-Krum: a selected Byzantine update has weight
    1/θ, and can put its whole distance, about √d times the honest standard deviation of a coordinate, into one
    coordinate.

    Attributes:
        f: Number of Byzantine sites to tolerate.
        selections: Number θ of updates to select: "n-2f-2" or "n-2f" (see ``Bulyan``).
    """

    f: int
    selections: Selections = "n-2f-2"
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        _require_parameters(self.f, self.selections)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n >= 4f + 3."""
        require_sites("bulyan-selection", n, self.f, 4 * self.f + 3)

    def num_selected(self, n: int) -> int:
        """Return θ, the number of updates selected from n."""
        return n - 2 * self.f - (2 if self.selections == "n-2f-2" else 0)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:  # noqa: ARG002 (unweighted)
        """Select θ updates by iterated Krum and average them."""
        n = geometry.num_updates
        self.require(n)
        remaining, chosen = list(range(n)), []
        for _ in range(self.num_selected(n)):
            squared_RR = geometry.squared_NN.take(remaining, axis=0).take(remaining, axis=1)
            scores_R = krum_scores(squared_RR, max(1, len(remaining) - self.f - 2))
            chosen.append(remaining.pop(int(scores_R.argmin())))
        return decide_mean(chosen, krum_scores(geometry.squared_NN, n - self.f - 2))


def _require_parameters(f: int, selections: str) -> None:
    require_count("f", f)
    if selections not in get_args(Selections):
        raise ConfigError(f"selections is {selections!r}, expected 'n-2f-2' or 'n-2f'")
