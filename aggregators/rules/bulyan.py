"""Bulyan: Krum chooses, then each coordinate is averaged around its median; and its choice as a rule of its own.

Shape suffixes: N updates.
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
from ..protocols import Reference, require_count, require_updates
from .krum import krum_scores

Selections: TypeAlias = Literal["n-2f-2", "n-2f"]


@dataclass(frozen=True, slots=True)
class Bulyan:
    """Per coordinate the mean of the θ - 2f values closest to the median of θ chosen updates.

    El Mhamdi, Guerraoui & Rouault 2018. The θ are chosen one by one, without replacement: each time
    Krum's choice among the r updates that are left, with r - f - 2 neighbours (at least 1), so
    that the scores change with every choice. Choosing the θ lowest scores at once is another rule.

    ``selections`` is θ:

    - "n-2f-2", the authors' own code: every choice has at least 2f + 3 updates to choose from,
      which is Krum's condition.
    - "n-2f", as published: the last choice is among 2f + 1 updates by f - 1 neighbours, so that f
      equal liars score 0 and one of them is chosen. The second stage still holds it in check.

    Condition: n >= 4f + 3 for both; the second stage then averages at least 1 or 3 values. Of
    few updates little is left to average, so it is noisy where n is close to 4f + 3.

    Scores are Krum's over all n updates.

    Raises:
        ConfigError: f is no whole number from 0 on, or ``selections`` is neither of the two.
    """

    f: int
    selections: Selections = "n-2f-2"
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        _require_parameters(self.f, self.selections)

    @property
    def first_stage(self) -> BulyanSelection:
        """The choice alone."""
        return BulyanSelection(self.f, self.selections)

    def require(self, n: int) -> None:
        """n >= 4f + 3.

        Raises:
            TooFewUpdates: it is not.
        """
        require_updates(f"bulyan with f = {self.f}", n, 4 * self.f + 3, "n >= 4f + 3")

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:
        """The chosen updates, to be averaged coordinate by coordinate.

        Raises:
            TooFewUpdates: there are fewer than 4f + 3.
        """
        self.require(geometry.num_updates)
        first = self.first_stage.judge(geometry, shares_N)
        return replace(first, combination=self.second_stage(first.selected))

    def second_stage(self, chosen: Sequence[int]) -> Coordinatewise:
        """Per coordinate the mean of all but 2f of the chosen rows, those closest to their median.

        Raises:
            TooFewUpdates: there are no more than 2f.
        """
        count = len(chosen)
        require_updates(f"the second stage of bulyan with f = {self.f}", count, 2 * self.f + 1, "n > 2f")
        return Coordinatewise(Closest(count - 2 * self.f), tuple(chosen))


@dataclass(frozen=True, slots=True)
class BulyanSelection:
    """The plain mean of the θ updates that Bulyan's first stage chooses (El Mhamdi, Guerraoui & Rouault 2018).

    θ and the choice are those of ``Bulyan``, as is the condition, n >= 4f + 3. For where a second stage cannot be
    had, since nobody sees single updates. Without it a liar that is chosen has 1/θ of every coordinate, and may put
    all that its distance allows, of the order of √d times the honest spread of one coordinate, into a single one.
    So it withstands what Multi-Krum does, choosing anew after each choice, and no more.

    Raises:
        ConfigError: as ``Bulyan``.
    """

    f: int
    selections: Selections = "n-2f-2"
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        _require_parameters(self.f, self.selections)

    def require(self, n: int) -> None:
        """n >= 4f + 3.

        Raises:
            TooFewUpdates: it is not.
        """
        require_updates(f"bulyan-selection with f = {self.f}", n, 4 * self.f + 3, "n >= 4f + 3")

    def num_selected(self, n: int) -> int:
        """θ: how many of n updates are chosen."""
        return n - 2 * self.f - (2 if self.selections == "n-2f-2" else 0)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:  # noqa: ARG002 (not weighed)
        """The mean of the chosen updates.

        Raises:
            TooFewUpdates: there are fewer than 4f + 3.
        """
        n = geometry.num_updates
        self.require(n)
        left, chosen = list(range(n)), []
        for _ in range(self.num_selected(n)):
            scores = krum_scores(geometry.squared_NN[np.ix_(left, left)], max(1, len(left) - self.f - 2))
            chosen.append(left.pop(int(np.argmin(scores))))
        return decide_mean(chosen, krum_scores(geometry.squared_NN, n - self.f - 2))


def _require_parameters(f: int, selections: str) -> None:
    require_count("f", f)
    if selections not in get_args(Selections):
        raise ConfigError(f"selections is {selections!r}, expected 'n-2f-2' or 'n-2f'")
