"""Prepare a table for a study: check it, convert it, and combine each person's rows into one record.

Outcomes that a default could change are refused. A strict check reads the cells. Any other reads only the registered
layout. Messages go to the server, and hints do not.

A person's time is that of their first event. Without one, they are censored at the last visit with a known status.

Shape suffixes: R rows, P people.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from ....columns.cells import find_categories, to_key
from ....columns.dictionary import Variable
from ....columns.roles import FollowUp, Roles, find_time_unit
from ....errors import ConfigError
from ..columns import Column
from ..grid import Floats, Indices, Mask, flag
from ..table import Table
from ..undecided import Undecided, explain_all, list_undecided
from ..vocabulary import NOT_MEASURED
from .coerce import coerce_column
from .combine import clear_cells, combine_rows, count_varying, find_lost_values, get_rule, take_rows
from .conform import conform_column, convert_defined
from .stated_units import list_assumed_units, list_unconverted_units, require_time_unit

REGISTER_AGAIN = "if the file has been corrected, add it again with 'foedus site data add'"


def prepare_table(table: Table, defined: Mapping[str, Variable], roles: Roles, *, strict: bool) -> Table:
    """Do the work of ``apply_dictionary``. ``defined`` and ``roles`` spell the columns as the table does."""
    defined = _complete_definitions(defined, roles)
    for name in roles.all_times:
        require_time_unit(table, name, defined[name], strict=strict)
    refuse_undecided(table, defined, roles, strict=strict)
    converted, wrong = _convert(clear_undecided(table, roles), defined, strict)
    combined = combine_rows(converted, defined)
    columns = dict(combined.columns)
    for follow_up in reversed(roles.follow_ups):
        columns |= combine_follow_up(converted, follow_up, defined, strict=strict)
    combined = replace(combined, columns=columns)
    misfits = {name: find_lost_values(table, combined, name, wrong_R) for name, wrong_R in wrong.items()}
    for name in list_without_rule(defined, roles):
        refuse_differing(converted, name, strict=strict)
        if not strict:
            differs_P = converted.find_varying(name)
            columns[name] = clear_cells(combined, name, differs_P)
            misfits[name] = differs_P | misfits.get(name, False)
    flow = replace(
        table.flow,
        assumed_units=list_assumed_units(table, defined, roles, strict=strict),
        units=list_unconverted_units(table, defined, strict=strict),
    )
    return replace(combined, columns=columns, misfits=misfits, flow=flow)


def _complete_definitions(defined: Mapping[str, Variable], roles: Roles) -> dict[str, Variable]:
    """Define every time and event, and give each time the unit that its name states."""
    number = Variable(type="number", optional=True)
    complete = dict.fromkeys((*roles.paired, *roles.times), number) | dict(defined)
    for name in roles.all_times:
        if complete[name].type != "number":
            raise ConfigError(f'the time {name!r} needs type = "number" in the [dictionary]')
        complete[name] = complete[name].model_copy(update={"unit": find_time_unit(name, complete[name]) or None})
    return complete


def _convert(table: Table, defined: Mapping[str, Variable], strict: bool) -> tuple[Table, dict[str, Mask]]:
    """Return the converted table, and mark the cells of each column that have lost their value."""
    if strict:
        return replace(table, columns={**table.columns, **convert_defined(table, defined, conform_column)}), {}
    coerced = convert_defined(table, defined, coerce_column)
    columns = {name: column for name, (column, _) in coerced.items()}
    wrong = {name: wrong_R for name, (_, wrong_R) in coerced.items()}
    return replace(table, columns={**table.columns, **columns}), wrong


def refuse_undecided(table: Table, defined: Mapping[str, Variable], roles: Roles, *, strict: bool) -> None:
    """Raise ``ConfigError`` if an outcome of an unconverted table has words that only the site can interpret."""
    for name in _list_outcomes(table, roles):
        settled: set[str] = set()
        if name in defined and not table.get_column(name).is_derived:
            settled.update(defined[name].index_spellings())
            if defined[name].unit:
                settled.update(map(to_key, NOT_MEASURED))
        found = [one for one in list_undecided(table, name) if to_key(one.word) not in settled]
        words = [one.word for one in found]
        if not strict:
            words = [word for word in table.get_layout(name).undecided if to_key(word) not in settled]
        if words:
            registered = [Undecided(name, table.get_kind(name), word) for word in words]
            raise ConfigError(
                f"the outcome {name!r} depends on cells that may or may not mean a missing value: the site must state "
                "their meaning, or the dictionary must list them as categories",
                hint=explain_all(found) or f"{explain_all(registered)}; {REGISTER_AGAIN}",
            )


def clear_undecided(table: Table, roles: Roles) -> Table:
    """Remove a derived outcome from each person who has an undecided word in its inputs."""
    columns, person_R = dict(table.columns), table.index_people()
    for name in _list_outcomes(table, roles):
        marked_R = table.find_undecided(name)
        if not marked_R.any():
            continue
        if person_R is not None:  # person_max copies a value to the other rows
            marked_R = np.bincount(person_R, marked_R)[person_R] > 0
        columns[name] = clear_cells(table, name, marked_R)
    return replace(table, columns=columns)


def _list_outcomes(table: Table, roles: Roles) -> list[str]:
    derived_times = [name for name in roles.all_times if table.get_column(name).is_derived]
    return [*roles.outcomes, *(one.event for one in roles.follow_ups), *derived_times]


def list_without_rule(defined: Mapping[str, Variable], roles: Roles) -> list[str]:
    """Return the outcomes for which nothing says how to combine a person's rows."""
    return [name for name in roles.outcomes if get_rule(defined, name) == "first"]


def refuse_differing(table: Table, name: str, *, strict: bool) -> None:
    """Raise ``ConfigError`` if the rows of a person differ in a converted outcome."""
    differs, hint = table.get_layout(name).rows == "differ", REGISTER_AGAIN
    if strict:
        num_people = count_varying(table, name)
        differs, hint = num_people > 0, f"people affected: {num_people:,}"
    if differs:
        raise ConfigError(
            f"the outcome {name!r} differs between the rows of a person: set its combine in the [dictionary], such as "
            '"max" for ever, "last" or "first-row"',
            hint=hint,
        )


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
