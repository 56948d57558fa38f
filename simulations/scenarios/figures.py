"""Figures measured, beside those published."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import dataclass

from .outcome import CaseResult
from .settings import UNTIL_TARGET, Comparison


@dataclass(frozen=True, slots=True)
class Figure:
    """What was measured in each run of a case, or of how it compares with another.

    Attributes:
        scenario, name: where it belongs.
        measure: what it is of.
        published: the source's figure, if it has one.
        values: one for each seed; None where the target was not reached, or nothing measured.
    """

    scenario: str
    name: str
    measure: str
    published: float | None
    values: tuple[float | None, ...]

    @property
    def measured(self) -> str:
        """The mean of the values and, of several, their standard deviation."""
        found = [value for value in self.values if value is not None]
        if not found or len(found) < len(self.values):
            return "not reached" if self.measure in UNTIL_TARGET else "not measured"
        spread = f" ± {_short(statistics.stdev(found))}" if len(found) > 1 else ""
        return _short(statistics.mean(found)) + spread

    @property
    def row(self) -> tuple[str, str, str, str]:
        """Name, measure, published and measured, as text."""
        return self.name, self.measure, "" if self.published is None else _short(self.published), self.measured


def compute_figures(outcomes: Iterable[CaseResult]) -> list[Figure]:
    """Those of the cases of one scenario, and then of its comparisons between them."""
    found = {outcome.name: outcome for outcome in outcomes}
    figures = [
        Figure(o.scenario.name, o.name, o.case.measure, o.case.published, tuple(o.figures)) for o in found.values()
    ]
    comparisons = next(iter(found.values())).scenario.comparisons if found else ()
    return figures + [_compared(found, c) for c in comparisons if c.case in found and c.to in found]


def _compared(outcomes: dict[str, CaseResult], how: Comparison) -> Figure:
    one, other = outcomes[how.case], outcomes[how.to]
    values = tuple(how.of(a, b) for a, b in zip(one.figures, other.figures, strict=False))
    sign = "−" if how.by == "difference" else "/"
    return Figure(one.scenario.name, f"{how.case} {sign} {how.to}", one.case.measure, how.published, values)


def _short(value: float) -> str:
    return f"{value:.3f}" if abs(value) < 10 and value % 1 else f"{value:.0f}"
