"""Select the records of one analysis at a site: derive its columns, keep its subgroup, and count the others.

Shape suffixes: R records.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from .analyses.method import Exposure, Floats, Mask, OutcomeMethod, Records, Request
from .derived import conform_values, evaluate, parse
from .flow_counters import Key, flag_unit
from .query import Query


@dataclass(frozen=True, slots=True, eq=False)
class Selection:
    """The part of a site's records that an analysis reads.

    Attributes:
        records: The subgroup's records, with the analysis's columns.
        is_member_R: Whether each of the site's records is in the subgroup.
        num_undecided: The number of records for which the condition is missing.
        num_undefined: The number of members with a derived value that is missing although its inputs are not.
        differences: The number of records by which the subgroup differs from that of each earlier analysis.
    """

    records: Records
    is_member_R: Mask
    num_undecided: int
    num_undefined: int
    differences: dict[int, int]


def select_records(query: Query, index: int, records: Records) -> Selection:
    """Return the selection for an analysis, and keep it in the cache of ``records``."""
    key = index, query.analyses, query.derive, query.dictionary, query.noise
    if records.cache.get("selected") != key:
        records.cache.update(selected=key, selection=_select(query, index, records))
    selection: Selection = records.cache["selection"]
    return selection


def count_flow(query: Query, index: int, records: Records) -> dict[Key, int]:
    """Return a site's counts for ``FlowCounters``."""
    analysis, source, selection = query.analyses[index], records.source, select_records(query, index, records)
    is_used_R = analysis.find_used(selection.records, query.context)
    num_members, num_used = len(is_used_R), int(is_used_R.sum())
    assumed = source.assumed_units.intersection(query.list_inputs(index))
    counts: dict[Key, int] = {
        "rows": source.num_rows or records.num_people,
        "filtered_rows": source.num_filtered_rows,
        "filtered": min(source.num_filtered_people, query.max_records_per_site),
        "outside": records.num_people - num_members - selection.num_undecided,
        "undecided": selection.num_undecided,
        "missing": num_members - num_used,
        "used": num_used,
        "undefined": selection.num_undefined,
        "filtering_sites": source.has_filter,
        "assuming_sites": bool(assumed),
        "unchecked_sites": not source.has_layout,
        "empty_sites": num_members == 0,
    }
    counts.update({("assumed", name): 1 for name in assumed})
    counts.update({("differing", other): number for other, number in selection.differences.items()})
    for name, unit in source.units.items():
        counts.update(flag_unit(name, unit))
    if isinstance(analysis, OutcomeMethod):
        outcomes_R = selection.records.columns[analysis.outcome_column]
        counts["one_outcome_sites"] = len(np.unique(outcomes_R[is_used_R])) == 1
        counts["sparse_sites"] = 2 * int(np.isnan(outcomes_R).sum()) > num_members
    return counts


def _select(query: Query, index: int, records: Records) -> Selection:
    columns = {**records.columns, **records.overrides.get(index, {})}
    condition_R, is_undefined_R = _evaluate(query, index, columns)
    is_member_R = condition_R == 1
    selected = {name: columns[name] for name in query.analyses[index].list_columns()}
    if query.analyses[index].where is not None:
        selected = {name: values_R[is_member_R] for name, values_R in selected.items()}
    differences = {}
    for other in query.list_earlier_subgroups(index):
        other_R, _ = _evaluate(query, other, columns)
        differences[other] = int((is_member_R != (other_R == 1)).sum())
    num_undecided, num_undefined = int(np.isnan(condition_R).sum()), int(is_undefined_R[is_member_R].sum())
    return Selection(Records(selected), is_member_R, num_undecided, num_undefined, differences)


def _evaluate(query: Query, index: int, columns: dict[str, Floats]) -> tuple[Floats, Mask]:
    """Add an analysis's derived columns. Return its condition, and the records with an undefined derived value."""
    variables, size = query.context.variables, Records(columns).num_people
    is_undefined_R = np.zeros(size, np.bool_)
    for name, text in query.list_derived(index).items():
        if name not in columns:
            columns[name] = conform_values(evaluate(text, columns, variables), variables[name])
        lacks_input_R = np.any([np.isnan(columns[one]) for one in set(parse(text).columns)], axis=0)
        is_undefined_R |= np.isnan(columns[name]) & ~lacks_input_R
    where = query.analyses[index].where
    if where is None:
        return np.ones(size), is_undefined_R
    return evaluate(where, columns, variables), is_undefined_R


def measure_first_step(query: Query, index: int, records: Records) -> Exposure:
    """Return the sizes behind the first sum of an analysis, whose request follows from the query alone."""
    return measure_request(query, index, next(query.analyses[index].fit(query.context)), records)


def measure_request(
    query: Query,
    index: int,
    request: Request,
    records: Records,
) -> Exposure:
    """Return the sizes behind a sum. The people by whom two subgroups differ count as a group."""
    analysis, selection = query.analyses[index], select_records(query, index, records)
    exposure = analysis.measure_exposure(request, selection.records, query.context)
    if analysis.where is None:
        return exposure
    num_members = selection.records.num_people
    cells = np.append(exposure.cells, [records.num_people - num_members, *selection.differences.values()])
    return replace(exposure, cells=cells, has_members=num_members > 0)
