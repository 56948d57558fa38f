"""Combine the time and the event of each person's visits together.

A person's time is that of their first event. Without one, they are censored at the last visit with a known status.

Shape suffixes: R rows, P people.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from ....core.columns.cells import find_categories
from ....core.columns.dictionary import Variable
from ....core.columns.roles import FollowUp
from ....errors import ConfigError
from ..columns import Column
from ..grid import Floats, Indices, Mask, flag
from ..table import Table
from .combine import get_rule, take_rows


def combine_follow_up(
    table: Table, follow_up: FollowUp, defined: Mapping[str, Variable], *, strict: bool
) -> dict[str, Column]:
    """Return the two columns of a converted table with one value per person, or none if they need no joint rule.

    Raises:
        ConfigError: the rows do not show when the events happened.
    """
    time, event, person_R = follow_up.time, follow_up.event, table.index_people()
    if person_R is None:
        return {}
    rule = get_rule(defined, time)
    if {rule, get_rule(defined, event)} == {"first-row"}:
        return {}
    is_known_R, is_event_R = table.find_present(event), _find_events(table, follow_up, defined[event])
    times_R = _share_single_time(table.numbers(time), is_known_R, person_R)
    if rule == "sum":
        times_R = _accumulate(table.numbers(time), person_R)
    first_P = _reduce(np.fmin, times_R, is_event_R, person_R)
    last_P = _reduce(np.fmax, times_R, is_known_R, person_R)
    has_event_P = np.bincount(person_R, is_event_R) > 0
    has_other_P = np.bincount(person_R, is_known_R & ~is_event_R) > 0
    is_repeated_P = ~has_other_P & (first_P < last_P)

    is_undated = (table.get_layout(time).rows, table.get_layout(event).rows) == ("differ", "repeat")
    if strict:
        # Events at a person's first visit also repeat, but then the status changes for other people.
        is_undated = is_repeated_P.sum() > 10 * (has_event_P & has_other_P).sum()
    if is_undated:
        raise _explain_undated(follow_up)
    times_P = np.where(has_event_P, first_P, last_P)
    if not strict and table.get_layout(event).rows != "differ":
        # Nothing shows that the status belongs to a visit, so only a stated rule can date a repeated event.
        stated_P = {"min": first_P, "max": last_P, "last": last_P, "sum": last_P}.get(rule, np.nan)
        times_P = np.where(is_repeated_P, stated_P, times_P)

    # Each person's status comes from an event if they have one, or else from their last visit with a status.
    keys = [np.nan_to_num(times_R, nan=-np.inf), is_known_R, is_event_R]
    if defined[event].type == "number":  # the analysis must see any other code, since 1 may then mean censored
        keys.append(is_known_R & ~np.isin(table.numbers(event), (0, 1)))
    order_R = np.lexsort((*keys, person_R))
    chosen_P = order_R[np.cumsum(np.bincount(person_R)) - 1]
    return {
        time: replace(table.columns[time], codes_R=None, numbers_D=times_P, text_D=None),
        event: take_rows(table.columns[event], chosen_P),
    }


def _find_events(table: Table, follow_up: FollowUp, variable: Variable) -> Mask:
    value = follow_up.value
    if value is None:
        value = next(iter(list(variable.categories)[1:]), "1")
    return np.asarray(find_categories(table.values(follow_up.event), [value]) == 0)


def _reduce(function: np.ufunc, values_R: Floats, keep_R: Mask, person_R: Indices) -> Floats:
    values_P = np.full(person_R.max() + 1, np.nan)
    function.at(values_P, person_R[keep_R], values_R[keep_R])
    return values_P


def _share_single_time(times_R: Floats, is_known_R: Mask, person_R: Indices) -> Floats:
    """Copy a time to all rows of a person whose only time and only status are on different rows."""
    has_time_R = ~np.isnan(times_R)
    times_P = _reduce(np.fmax, times_R, has_time_R, person_R)
    is_single_P = (np.bincount(person_R, has_time_R) == 1) & (np.bincount(person_R, is_known_R) == 1)
    is_shared_P = is_single_P & (times_P > 0)  # 0 is the time of a baseline row
    return np.where(is_shared_P[person_R], times_P[person_R], times_R)


def _accumulate(durations_R: Floats, person_R: Indices) -> Floats:
    """Return each person's running total. A sum over all rows would let one person's rounding affect the others."""
    totals_P, ends_R = [0.0] * (int(person_R.max()) + 1), np.full(len(person_R), np.nan)
    for row in np.flatnonzero(~np.isnan(durations_R)):
        totals_P[person_R[row]] += float(durations_R[row])
        ends_R[row] = totals_P[person_R[row]]
    return np.where(np.isfinite(ends_R), ends_R, np.nan)


def _explain_undated(follow_up: FollowUp) -> ConfigError:
    time = follow_up.time
    return ConfigError(
        f"the event {follow_up.event!r} is repeated on all rows of a person, so {time!r} does not show when it "
        "happened: the site must give each person one time",
        hint=f"if it ends the follow-up, as a death does, add {flag('rename', f'visit={time}')} "
        f"{flag('derive', f'{time}=person_max(visit)')} and --unit; if it happened at the first visit, use person_min",
    )
