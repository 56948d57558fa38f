"""Kaplan-Meier curves on a time grid, with a log-rank test.

Each record adds to one count: that of its group, outcome and time slot, or that of the reason for excluding it. Without
noise, two more counts say how many times were rounded and how many exceed the grid.
Shape suffixes: R records, G groups, K time slots.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field, model_validator

from .....columns.dictionary import Column
from .....errors import AnalysisFailed
from ...answer import Integers
from ...shape import Shape
from ..descriptive import chi_squared, noise, survival
from ..descriptive.groups import check_grouping, index_levels, list_levels, select_groups
from ..descriptive.life_table import Cohort, make_life_tables
from ..descriptive.suppression import spell_records
from ..method import EVENT_CODES_HINT, Context, Exposure, Fit, Floats, Mask, OutcomeMethod, Records, Request, Sums
from ..results import Figure, Result, Table

MAX_POINTS = 20_000  # grid times of all groups together
_REQUEST = Request(stage="counts")
_TOLERANCE = 1e-9  # relative; 0.1 + 0.2 lies on a grid with steps of 0.1
_NUM_OTHERS = 5  # counts of incomplete records, invalid events, and negative, rounded and longer times
_MAX_BIAS, _MAX_DROP = 0.01, 0.25  # in survival, before a grid is called coarse
_MANY_BEYOND = 0.25
_USELESS_WIDTH = 0.2  # of a curve's typical interval
_NOISE_HINT = "use fewer grid times, fewer groups or less noise"


class KaplanMeier(OutcomeMethod):
    """Kaplan-Meier survival curves with 95% intervals, median survival and a log-rank test between groups.

    Times are rounded up to the grid, and records that outlast it are censored at its end.

    Attributes:
        method: Selects this method.
        time: The column with the time from the start of follow-up to the event or to censoring.
        event: The column that says whether the event was observed: a boolean, a number that is 0 or 1, or a category
            with two levels.
        by: A category or boolean column that defines the groups.
        times: The grid, as increasing times. It always starts at 0.
        step: In place of ``times``, the distance between grid times.
        end: The last grid time, with ``step``.
    """

    method: Literal["kaplan-meier"]
    time: Column
    event: Column
    by: Column | None = None
    times: tuple[Annotated[float, Field(ge=0, le=1e15)], ...] = Field(default=(), max_length=MAX_POINTS)
    step: Annotated[float, Field(ge=1e-9, le=1e15)] | None = None
    end: Annotated[float, Field(ge=1e-9, le=1e15)] | None = None

    omits_small_groups: ClassVar[bool] = True

    @model_validator(mode="after")
    def _check_grid(self) -> KaplanMeier:
        if (self.step is None) != (self.end is None) or bool(self.times) == (self.step is not None):
            raise ValueError("state the time grid as either times = [6, 12, 24], or step = 1 and end = 60")
        if self.times and (self.times[-1] < 1e-9 or any(one >= other for one, other in pairwise(self.times))):
            raise ValueError("times must be strictly increasing and end after 0")
        return self

    def list_columns(self) -> tuple[str, ...]:
        return (self.time, self.event) if self.by is None else (self.time, self.event, self.by)

    @property
    def outcome_column(self) -> str:
        return self.event

    def find_time_column(self, context: Context) -> str:  # noqa: ARG002
        return self.time

    def find_used(self, records: Records, context: Context) -> Mask:
        return super().find_used(records, context) & (records.columns[self.time] >= 0)

    def check(self, context: Context) -> None:
        if len(set(self.list_columns())) < len(self.list_columns()):
            raise ValueError("time, event and by must be different columns")
        if context.variables[self.time].type != "number":
            raise ValueError(f'time = {self.time!r} must have type = "number" in [dictionary]')
        kind = context.variables[self.event].type
        if kind == "category" and len(list_levels(self.event, context)) != 2:
            raise ValueError(f"event = {self.event!r} needs two categories: merge the others in [dictionary]")
        # With noise, invalid codes could go unnoticed in the sum, but a boolean makes them missing, which is reported.
        if kind == "number" and context.noise_multiplier:
            raise ValueError(f'with [noise], event = {self.event!r} must have type = "boolean" in [dictionary]')
        check_grouping("by", self.by, context)
        if (num_points := len(list_levels(self.by, context)) * (self._count_times() - 1)) > MAX_POINTS:
            raise ValueError(
                f"the curves have {num_points} points, at most {MAX_POINTS} are allowed; use a coarser grid"
            )

    def describe(self) -> str:
        return self._name(self.event)

    def describe_disclosure(self, context: Context) -> str:  # noqa: ARG002
        scope = f", for each value of {self.by}," if self.by else ""
        return (
            f"The server learns{scope} the number of events and of censored records at each of {self._count_times()} "
            "times, and how many records were excluded, rounded or followed beyond the grid."
        )

    def count_steps(self, context: Context) -> int:  # noqa: ARG002
        return 1

    def count_values(self, request: Request, context: Context) -> tuple[int, int]:
        if request != _REQUEST:
            raise ValueError("a Kaplan-Meier estimate has only the stage 'counts', without inputs")
        return math.prod(self._get_layout(context)) + _NUM_OTHERS, 0

    def compute_sensitivity(self, context: Context) -> Shape:
        return noise.make_shape(context, self.count_values(_REQUEST, context)[0])

    def compute_sums(self, request: Request, records: Records, context: Context) -> Sums:  # noqa: ARG002
        return Sums(counts=self._count(records, context) * noise.choose_unit(context))

    def measure_exposure(self, request: Request, records: Records, context: Context) -> Exposure:  # noqa: ARG002
        counts = self._count(records, context)
        num_complete = len(records.columns[self.time]) - int(counts[-_NUM_OTHERS])
        return Exposure(num_records=num_complete, cells=counts[:-_NUM_OTHERS])

    def fit(self, context: Context) -> Fit:
        counts, deviation = noise.read_counts((yield _REQUEST), context)
        num_incomplete, num_invalid, num_negative, num_rounded, num_longer = counts[-_NUM_OTHERS:]
        withhold_below = 0 if deviation else context.withhold_below
        if num_invalid and not deviation:
            raise AnalysisFailed(
                f"{self.event} is neither 0 nor 1 in {spell_records(num_invalid, withhold_below)}",
                hint=EVENT_CODES_HINT,
            )
        reason = f"with a missing value in {' or '.join(self.list_columns())}"
        warnings = noise.warn_excluded(num_incomplete, deviation, reason, withhold_below)
        warnings += noise.warn_excluded(num_negative, deviation, f"with a negative {self.time}", withhold_below)

        grid = self._make_grid()
        censored_GK, events_GK = counts[:-_NUM_OTHERS].reshape(self._get_layout(context)).copy()
        events_GK[:, -1] = 0  # no event counts beyond the grid, so this is only noise
        cohorts, omissions = _estimate_cohorts(
            list_levels(self.by, context), events_GK, censored_GK, deviation, withhold_below
        )
        size = sum(cohort.size for cohort in cohorts)
        # With noise, nobody knows how many times lie between grid times.
        share_rounded = 1.0 if deviation else num_rounded / max((events_GK + censored_GK)[:, :-1].sum(), 1)

        warnings += omissions
        if any(_is_coarse(cohort, share_rounded) for cohort in cohorts):
            warnings.append(
                f"{'Unless the times lie on it, the' if deviation else 'The'} grid is so coarse that rounding times up "
                "overstates survival. Use a smaller step."
            )
        share_beyond = (censored_GK[:, -1].sum() if deviation else num_longer) / size
        warnings += _warn_about_end(share_beyond, grid, deviation) + _list_cautions(cohorts, grid, deviation)
        tests, cautions = _compare(cohorts, deviation)
        tables = make_life_tables(
            cohorts, grid, withhold_below, _list_notes(deviation, withhold_below), is_rounded=share_rounded > 0
        )
        roles = {"value": "survival", "at_risk": "followed"} | {key: key for key in ("group", "time", "low", "high")}
        unit = context.variables[self.time].unit
        x_label = f"{self.time} ({unit})" if unit else self.time
        figure = Figure(
            kind="survival",
            title="Survival",
            table="survival",
            columns=roles,
            x_label=x_label,
            annotation=_annotate(tests),
        )
        description = self._describe_method(grid, deviation, context, is_rounded=share_rounded > 0)
        if tests:
            description += " Groups were compared by the log-rank test, not stratified by site."
        return Result(
            method=self.method,
            title=self.title or self._name(self._name_outcome(context)),
            description=description,
            num_records=round(size),
            tables=(*tables, *tests),
            figures=(figure,),
            warnings=(*warnings, *cautions),
        )

    def _name(self, event: str) -> str:
        return f"Kaplan-Meier estimate of {event} over {self.time}" + (f" by {self.by}" if self.by else "")

    def _count_times(self) -> int:
        if self.step is None or self.end is None:
            return len(self.times) + (self.times[0] > 0)
        return math.ceil(self.end / self.step * (1 - _TOLERANCE)) + 1

    def _make_grid(self) -> Floats:
        if self.step is None:
            return np.unique([0.0, *self.times])
        return np.array([*(float(f"{index * self.step:.12g}") for index in range(self._count_times() - 1)), self.end])

    def _get_layout(self, context: Context) -> tuple[int, int, int]:
        """Return the shape of the counts: censored or event, group, and time slot with one beyond the grid."""
        return 2, len(list_levels(self.by, context)), self._count_times() + 1

    def _count(self, records: Records, context: Context) -> Integers:
        grid, layout = self._make_grid(), self._get_layout(context)
        _, num_groups, num_slots = layout
        times_R, events_R = records.columns[self.time], self._read_outcome(records, context)
        groups_R = index_levels(self.by, records, context)
        slots_R = np.searchsorted(grid * (1 + _TOLERANCE), times_R)
        is_longer_R = slots_R == len(grid)
        is_rounded_R = times_R < grid[np.minimum(slots_R, len(grid) - 1)] * (1 - _TOLERANCE)
        is_event_R = ~is_longer_R & (events_R == 1)
        # A record that is censored exactly at the end has completed the grid, like one that outlasts it.
        slots_R += (slots_R == len(grid) - 1) & ~is_rounded_R & ~is_event_R
        cells_R = (is_event_R * num_groups + groups_R) * num_slots + slots_R

        num_cells = math.prod(layout)
        exclusions = [
            ~np.isfinite(times_R) | np.isnan(events_R) | (groups_R == num_groups),
            (events_R != 0) & (events_R != 1),
            times_R < 0,
        ]
        cells_R = np.select(exclusions, [num_cells, num_cells + 1, num_cells + 2], cells_R)
        counts = np.bincount(cells_R, minlength=num_cells + _NUM_OTHERS).astype(np.int64)
        if not context.noise_multiplier:
            counts[-2:] = [np.count_nonzero(flags_R[cells_R < num_cells]) for flags_R in (is_rounded_R, is_longer_R)]
        return counts

    def _describe_method(self, grid: Floats, deviation: float, context: Context, *, is_rounded: bool) -> str:
        event = self._name_outcome(context)
        rounding = "Times were rounded up to" if is_rounded else "Up to its end, all times lay on"
        intervals = (
            "are on the log scale and include both the sampling error and the noise"
            if deviation
            else "use Greenwood's variance on the log(-log) scale"
        )
        return (
            f"Survival until the event ({event}) was estimated by the Kaplan-Meier method from counts summed over all "
            f"sites. {rounding} a grid of {len(grid)} times from 0 to {grid[-1]:g}, and longer follow-up was censored "
            f"at its end. Pointwise 95% intervals for the population's survival {intervals}."
        )


def _estimate_cohorts(
    names: Sequence[str], events_GK: Floats, censored_GK: Floats, deviation: float, withhold_below: int
) -> tuple[list[Cohort], list[str]]:
    """Return the groups that have a curve, and a warning for each of the others."""
    if not deviation:
        kept, warnings = select_groups(names, (events_GK + censored_GK).sum(axis=1).astype(np.int64), withhold_below)
        curves = {index: survival.estimate_curve(events_GK[index], censored_GK[index]) for index in kept}
    else:
        noisy = (
            survival.estimate_noisy_curve(*counts, deviation) for counts in zip(events_GK, censored_GK, strict=True)
        )
        curves = {index: curve for index, curve in enumerate(noisy) if len(curve.survival_T) > 1}
        if not curves:
            raise AnalysisFailed("the noise hides the records of every group", hint=_NOISE_HINT)
        hidden = (name for index, name in enumerate(names) if index not in curves)
        warnings = [f"The group {name!r} is left out, because it is empty or the noise hides it." for name in hidden]
    cohorts = [Cohort(names[index], events_GK[index], censored_GK[index], curve) for index, curve in curves.items()]
    return cohorts, warnings


def _is_coarse(cohort: Cohort, share_rounded: float) -> bool:
    """Return whether rounding visibly moves a curve."""
    curve, rounded_K = cohort.curve, cohort.censored_K * share_rounded
    bias_T = survival.estimate_rounding_bias(cohort.events_K, cohort.censored_K, rounded_K, curve)
    # An eighth of the interval is about half a standard error.
    is_biased = (bias_T > np.maximum(_MAX_BIAS, (curve.high_T - curve.low_T) / 8)).any()
    num_rounded = cohort.events_K[1:].max() * share_rounded
    return bool(is_biased or num_rounded > max(_MAX_DROP * cohort.size, 10))


def _warn_about_end(share_beyond: float, grid: Floats, deviation: float) -> list[str]:
    """Warn if the grid ends early. With noise, the share includes the records whose follow-up ends with the grid."""
    if share_beyond <= _MANY_BEYOND:
        return []
    return [
        f"About {min(round(share_beyond, 1), 1):.0%} of the records are followed {'to or ' if deviation else ''}beyond "
        f"the grid's end at {grid[-1]:g}, and any later events are not used. If that is not intended, check the unit "
        "of time or extend the grid."
    ]


def _list_cautions(cohorts: Sequence[Cohort], grid: Floats, deviation: float) -> list[str]:
    cautions = []
    for cohort in cohorts:
        curve = cohort.curve
        if not deviation:
            if not cohort.events_K.any():
                cautions.append(
                    f"The group {cohort.name!r} has no events, so its interval says nothing about precision."
                )
        elif np.median(curve.high_T - curve.low_T) > _USELESS_WIDTH or len(curve.survival_T) <= len(grid) / 2:
            cautions.append(f"The curve of {cohort.name!r} is too uncertain or too short to use: {_NOISE_HINT}.")
    return cautions


def _compare(cohorts: Sequence[Cohort], deviation: float) -> tuple[list[Table], list[str]]:
    """Return the table of the log-rank test, if there is one, and cautions."""
    if len(cohorts) < 2:
        return [], []
    events_GK, censored_GK = np.array([one.events_K for one in cohorts]), np.array([one.censored_K for one in cohorts])
    test = survival.compute_log_rank(events_GK, censored_GK, deviation)
    if test is None:
        return [], ["There is no log-rank test, because no event occurs while two groups are at risk."]
    name = "Log-rank, allowing for the noise" if deviation else "Log-rank"
    row = (name, test.statistic, test.df, chi_squared.compute_p_value(test.statistic, test.df))
    table = Table(name="test", title="Test of equal survival", headings=chi_squared.TEST_HEADINGS, rows=(row,))
    cautions = chi_squared.warn_about_power("log-rank", test.noise_share, _NOISE_HINT)
    if test.min_expected < chi_squared.MIN_EXPECTED:
        cautions.append(
            f"A group has fewer than {chi_squared.MIN_EXPECTED} expected events, so the log-rank test may be "
            "inaccurate."
        )
    return [table], cautions


def _annotate(tests: Sequence[Table]) -> str:
    """Return the log-rank test's p-value for the plot, or "" without a test."""
    p_value = tests[0].column("p_value")[0] if tests else None
    if not isinstance(p_value, float):
        return ""
    return "Log-rank p < 0.001" if p_value < 0.001 else f"Log-rank p = {p_value:.3f}"


def _list_notes(deviation: float, withhold_below: int) -> list[str]:
    if deviation:
        return [
            "The count of events or censored records at each grid time has noise with a standard deviation of "
            f"{deviation:.2g}. A curve ends when its number at risk is lost in the noise."
        ]
    if withhold_below > 1:
        return [
            f"Counts below {withhold_below} are merged or withheld, with those that would give them away, and a curve "
            "ends when fewer are at risk. The curve's steps are not withheld, and counts can be worked out from them."
        ]
    return []
