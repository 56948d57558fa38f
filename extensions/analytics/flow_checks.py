"""Validation of an analysis's summed record flow, and the resulting warnings and table."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ...errors import AnalysisFailed
from .analyses.descriptive.suppression import spell_records
from .analyses.method import OutcomeMethod, Sums
from .analyses.results import Result
from .flow import Flow, tabulate_flow, warn_about_flow
from .flow_counters import Key, have_same_unit
from .query import Query


def check_units(query: Query, index: int, counts: Mapping[Key, int]) -> None:
    """Raise ``AnalysisFailed`` if the sites' units differ. ``counts`` may be those of an earlier analysis."""
    for name in query.list_unitless(index):
        if not have_same_unit(name, counts):
            raise AnalysisFailed(
                f"the sites state different units for {name}",
                hint="give it a unit in [dictionary], to which they then convert",
            )


def check_flow(query: Query, index: int, counts: Mapping[Key, int]) -> None:
    """Raise ``AnalysisFailed`` if the sites' units differ, or an exact subgroup would single out people."""
    check_units(query, index, counts)
    if query.noise is not None or query.analyses[index].where is None:
        return
    if counts["used"] + counts["missing"] == 0:
        raise AnalysisFailed("nobody is in the subgroup", hint="check its condition against the dictionary's units")
    differences = {"all records": counts["outside"] + counts["undecided"]}
    for other in query.list_earlier_subgroups(index):
        differences[f"that of analysis {other + 1}"] = counts["differing", other]
    for name, number in differences.items():
        if 0 < number < query.withhold_below:
            raise AnalysisFailed(
                f"the subgroup differs from {name} by fewer than {query.withhold_below} people, whom subtracting two "
                "results would reveal",
                hint="change the condition, or lower withhold_below if only one of the results will be shared",
            )


def add_flow(query: Query, index: int, result: Result, first: Sums) -> Result:
    """Return a result with the table and the warnings of the flow in its analysis's ``first`` sum."""
    analysis, counts = query.analyses[index], first.flow
    flow = Flow(
        rows=counts.get("rows"),
        missing=counts["missing"],
        used=counts["used"],
        filtering_sites=counts["filtering_sites"],
        assuming_sites=counts["assuming_sites"],
        deviation=first.flow_deviation,
    )
    if flow.filtering_sites:
        flow = replace(flow, filtered=counts["filtered"], filtered_rows=counts.get("filtered_rows"))
    if analysis.where is not None:
        flow = replace(flow, outside=counts["outside"], undecided=counts["undecided"])
    outcome = ""
    if isinstance(analysis, OutcomeMethod):
        outcome = analysis.outcome_column
        flow = replace(flow, one_outcome_sites=counts.get("one_outcome_sites"))
    num_omitted = 0
    if query.noise is None and analysis.omits_small_groups:
        num_omitted = counts["used"] - (result.num_records or 0)
    table = tabulate_flow(flow, query.withhold_below, num_omitted)
    assumed = [name for name in query.list_inputs(index) if counts.get(("assumed", name))]
    if assumed:
        table = table.model_copy(update={"notes": (*table.notes, f"A unit was assumed for {', '.join(assumed)}.")})
    warnings = (*result.warnings, *warn_about_flow(flow, outcome), *_list_warnings(query, index, counts, outcome))
    return result.model_copy(update={"tables": (*result.tables, table), "warnings": warnings})


def _list_warnings(query: Query, index: int, counts: Mapping[Key, int], outcome: str) -> list[str]:
    warnings = []
    if counts.get("sparse_sites"):
        warnings.append(f"At {counts['sparse_sites']} of the sites, most people have no value in {outcome}.")
    if outcome and counts.get("unchecked_sites"):
        warnings.append(
            f"At {counts['unchecked_sites']} of the sites, {outcome} was not checked for ambiguous cells, which count "
            "as missing. A site enables that check by running 'foedus site data add' again."
        )
    if counts.get("empty_sites"):
        warnings.append(f"At {counts['empty_sites']} of the sites, nobody is in the subgroup.")
    if counts.get("undefined"):
        warnings.append(
            f"In {spell_records(counts['undefined'], query.withhold_below)}, {' or '.join(query.list_derived(index))} "
            "counts as missing because it is undefined, like log(0), or does not fit the dictionary."
        )
    follow_up = query.find_follow_up(index)
    if follow_up is not None and counts.get(("assumed", follow_up.time)):
        warnings.append(
            f"At {counts['assumed', follow_up.time]} of the sites, the file does not state the unit of "
            f"{follow_up.time}. The results are wrong if one uses another unit; a site can state its own with --unit."
        )
    return warnings
