"""Tables of Kaplan-Meier curves. Shape suffixes: K time slots, of which the last is for completing the grid."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count, pairwise

import numpy as np

from ...answer import is_small_count
from ..method import Floats
from ..results import Cell, Heading, Table
from .suppression import choose_period_ends
from .survival import Curve, count_at_risk

MAX_PERIODS = 10  # per group, in the table that is shown
_Row = tuple[Cell, ...]
_GROUP = Heading(key="group", label="Group", format="text")
_ENDS = (("low", "95% low"), ("high", "95% high"))
_SURVIVAL = tuple(
    Heading(key=key, label=label, format="proportion") for key, label in (("survival", "Survival"), *_ENDS)
)
_AT_RISK, _EVENTS, _CENSORED = (
    Heading(key=key, label=label, format="count")
    for key, label in (("at_risk", "At risk"), ("events", "Events"), ("censored", "Censored"))
)


@dataclass(frozen=True, slots=True, eq=False)
class Cohort:
    """The counts and the curve of one group."""

    name: str
    events_K: Floats
    censored_K: Floats
    curve: Curve

    @property
    def size(self) -> float:
        """Number of records."""
        return float(self.events_K.sum() + self.censored_K.sum())

    def has_small_total(self, withhold_below: int) -> bool:
        """Return whether there are too few events or too few censored records to show either number."""
        return any(is_small_count(one_K.sum(), withhold_below) for one_K in (self.events_K, self.censored_K))


def make_life_tables(
    cohorts: Sequence[Cohort], grid: Floats, withhold_below: int, notes: Sequence[str], *, is_rounded: bool
) -> list[Table]:
    """Return the tables of the curves at all grid times, of the groups' medians, and of a few periods."""
    ticks = _choose_ticks(grid)
    points: list[_Row] = []
    periods: list[_Row] = []
    for cohort in cohorts:
        ends, split_ends = _choose_ends(cohort, (*reversed(ticks), *range(len(grid))), withhold_below)
        points += _list_points(cohort, grid, ends, split_ends, withhold_below)
        periods += _list_periods(cohort, grid, sorted(ends & set(ticks)), split_ends, withhold_below)

    median_notes = ["A median or an end of its interval is empty if the curve does not reach it."]
    if is_rounded:
        median_notes.append("Times are rounded up to the grid, so a median can be up to one step too long.")
    if any(cohort.has_small_total(withhold_below) for cohort in cohorts):
        median_notes.append(f"Events are withheld if they or the other records are fewer than {withhold_below}.")

    time = Heading(key="time", label="Time")
    followed = Heading(key="followed", label="Still followed", format="count")
    median = (Heading(key=key, label=label) for key, label in (("median", "Median survival"), *_ENDS))
    return [
        Table(
            name="survival",
            title="Survival at each grid time",
            headings=(_GROUP, time, *_SURVIVAL, _AT_RISK, _EVENTS, _CENSORED, followed),
            rows=tuple(points),
            is_shown=False,
        ),
        Table(
            name="medians",
            title="Median survival",
            headings=(_GROUP, Heading(key="records", label="Records", format="count"), _EVENTS, *median),
            rows=tuple(_summarise(cohort, grid, withhold_below) for cohort in cohorts),
            notes=tuple(median_notes),
        ),
        Table(
            name="periods",
            title="Life table",
            headings=(
                _GROUP,
                Heading(key="start", label="From"),
                Heading(key="end", label="To"),
                _AT_RISK,
                _EVENTS,
                _CENSORED,
                *_SURVIVAL,
            ),
            rows=tuple(periods),
            notes=(
                "Records are at risk at the start of a period, and survival is that at its end. Records followed to "
                "the end of the grid are not shown as censored, unless they are few.",
                *notes,
            ),
        ),
    ]


def _choose_ticks(grid: Floats) -> list[int]:
    """Return the slots of a few round times after 0, including the last."""
    if len(grid) <= MAX_PERIODS + 1:
        return list(range(1, len(grid)))
    steps = (digit * 10.0**power for power in count(int(np.log10(grid[-1])) - 2) for digit in (1, 2, 5))
    step = next(step for step in steps if step * MAX_PERIODS >= grid[-1])
    slots = np.searchsorted(grid, np.arange(1, MAX_PERIODS + 1) * step * (1 - 1e-9))
    return sorted(set(np.minimum(slots, len(grid) - 1).tolist()) | {len(grid) - 1})


def _choose_ends(cohort: Cohort, candidates: Sequence[int], withhold_below: int) -> tuple[set[int], set[int]]:
    """Return the slots between which the number at risk may be shown, and those for events and censored records.

    All tables cut time at these places, so no difference between two of them is a small count. The start is slot -1.
    """
    ends = {-1, *choose_period_ends([cohort.events_K + cohort.censored_K], candidates, withhold_below)}
    if cohort.has_small_total(withhold_below):
        return ends, set()
    allowed = (slot for slot in candidates if slot in ends)
    return ends, {-1, *choose_period_ends([cohort.events_K, cohort.censored_K], allowed, withhold_below)}


def _split_period(cohort: Cohort, start: int, stop: int, split_ends: set[int]) -> tuple[Cell, Cell]:
    """Return the events and the censored records in the slots from ``start`` to before ``stop``, unless withheld."""
    if {start - 1, stop - 1} <= split_ends:
        return _round(cohort.events_K[start:stop].sum()), _round(cohort.censored_K[start:stop].sum())
    return None, None


def _list_points(
    cohort: Cohort, grid: Floats, ends: set[int], split_ends: set[int], withhold_below: int
) -> Iterator[_Row]:
    at_risk_K = count_at_risk(cohort.events_K, cohort.censored_K)
    for slot in range(len(cohort.curve.survival_T)):
        if is_small_count(at_risk_K[slot], withhold_below):
            return
        yield (
            cohort.name,
            float(grid[slot]),
            *_get_survival(cohort.curve, slot),
            _round(at_risk_K[slot]) if slot - 1 in ends else None,
            *_split_period(cohort, slot, slot + 1, split_ends),
            _round(at_risk_K[slot + (slot > 0)]) if slot in ends or slot == 0 else None,
        )


def _list_periods(
    cohort: Cohort, grid: Floats, ends: list[int], split_ends: set[int], withhold_below: int
) -> Iterator[_Row]:
    at_risk_K, last = count_at_risk(cohort.events_K, cohort.censored_K), len(grid) - 1
    # If few records complete the grid, they count as censored in the last period.
    stops = [end + 1 for end in ends] + ([] if last in ends else [last + 2])
    for start, stop in pairwise([0, *stops]):
        if start >= len(cohort.curve.survival_T):
            return
        end = min(stop - 1, last)
        is_known = end < len(cohort.curve.survival_T) and not is_small_count(at_risk_K[end], withhold_below)
        yield (
            cohort.name,
            float(grid[max(start - 1, 0)]),
            float(grid[end]),
            _round(at_risk_K[start]),
            *_split_period(cohort, start, stop, split_ends),
            *(_get_survival(cohort.curve, end) if is_known else (None, None, None)),
        )


def _summarise(cohort: Cohort, grid: Floats, withhold_below: int) -> _Row:
    num_events = None if cohort.has_small_total(withhold_below) else _round(cohort.events_K.sum())
    times = (None if slot is None else float(grid[slot]) for slot in cohort.curve.find_median())
    return cohort.name, _round(cohort.size), num_events, *times


def _get_survival(curve: Curve, slot: int) -> tuple[float, float, float]:
    return float(curve.survival_T[slot]), float(curve.low_T[slot]), float(curve.high_T[slot])


def _round(number: float) -> int:
    return max(0, round(number))
