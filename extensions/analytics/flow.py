"""The record flow: how many people the sites' files hold, why some are left out, and how many are used."""

from __future__ import annotations

import math
from dataclasses import dataclass

from .analyses.descriptive.noise import MIN_SIGNAL, Z_95
from .analyses.results import Cell, Heading, Table

_HEADINGS = (Heading(key="stage", label="Stage", format="text"), Heading(key="count", label="Count", format="count"))
_MARGIN = Heading(key="margin", label="± noise (95%)", format="count")


@dataclass(frozen=True, slots=True, kw_only=True)
class Flow:
    """Totals over the sites. None means that something was not counted.

    Attributes:
        rows: The rows in the files.
        filtered_rows: The rows that the sites' own filters remove.
        filtered: The people who lose all their rows to those filters.
        outside: The people who do not meet the subgroup's condition.
        undecided: The people who lack a value that the condition needs.
        missing: The other people who are not used.
        used: The people who are used.
        filtering_sites: The sites that have a filter.
        assuming_sites: The sites whose file does not state the unit of a column.
        one_outcome_sites: The sites at which everyone who is used has the same outcome.
        deviation: The standard deviation of the noise in each count of people.
    """

    rows: float | None = None
    filtered_rows: float | None = None
    filtered: float | None = None
    outside: float | None = None
    undecided: float | None = None
    missing: float | None = None
    used: float
    filtering_sites: int | None = None
    assuming_sites: int | None = None
    one_outcome_sites: int | None = None
    deviation: float = 0.0


def tabulate_flow(flow: Flow, withhold_below: int, num_omitted: int = 0) -> Table:
    """Return the table "flow". ``num_omitted`` of the usable people are in groups that the result withholds."""
    people = _keep_counted(
        {
            "Removed by a site's filter": flow.filtered,
            "Outside the subgroup": flow.outside,
            "Subgroup unknown": flow.undecided,
            "Missing or invalid value": flow.missing,
            "Used": flow.used - num_omitted,
        }
    )
    totals = _keep_counted(
        {"Rows in the files": flow.rows, "Rows filtered out": flow.filtered_rows, "People": sum(people.values())}
    )
    sites = _keep_counted(
        {
            "Sites with a filter": flow.filtering_sites,
            "Sites that assumed a unit": flow.assuming_sites,
            "Sites with one outcome only": flow.one_outcome_sites,
        }
    )
    counts = totals | people
    cells: dict[str, Cell] = {label: max(0, round(count)) for label, count in (counts | sites).items()}
    if flow.deviation:
        margins = dict.fromkeys(people, Z_95 * flow.deviation)
        margins["People"] = Z_95 * flow.deviation * math.sqrt(len(people))
        rows = tuple((label, cell, math.ceil(margins.get(label, 0))) for label, cell in cells.items())
        note = "These counts have their own noise, so they need not add up or equal those of the other tables."
        return Table(name="flow", title="Record flow", headings=(*_HEADINGS, _MARGIN), rows=rows, notes=(note,))
    withheld = [label for label, count in counts.items() if 0 < count < withhold_below]
    if num_omitted or people.keys() & withheld:
        withheld += totals
    notes = []
    if withheld:
        notes.append(f"Counts below {withhold_below} are withheld, with the totals that would give them away.")
    cells.update(dict.fromkeys(withheld))
    return Table(name="flow", title="Record flow", headings=_HEADINGS, rows=tuple(cells.items()), notes=tuple(notes))


def warn_about_flow(flow: Flow, outcome: str = "the outcome") -> list[str]:
    """Return the reasons to doubt that the people who are used represent the sites."""
    warnings = []
    if flow.filtering_sites:
        warnings.append(
            f"Rows are filtered at {flow.filtering_sites} of the sites. Check that their conditions are the study's."
        )
    if flow.one_outcome_sites:
        warnings.append(
            f"At {flow.one_outcome_sites} of the sites, everyone who is used has the same value in {outcome}. "
            "If the other value is left blank there, the results are biased."
        )
    if (flow.undecided or 0) > max(flow.used / 10, MIN_SIGNAL * flow.deviation):
        warnings.append("Many people are left out because they lack a value that the subgroup's condition needs.")
    return warnings


def describe_flow(*, has_noise: bool) -> str:
    """Tell a site's administrator what the server learns from the flow."""
    counts = ["people who are filtered out, excluded and used", "sites that filter, or assume or state a unit"]
    if not has_noise:
        counts += ["sites with few outcomes or only one", "rows"]
    return f"It also learns the numbers of {'; '.join(counts)}."


def _keep_counted(counts: dict[str, float | None]) -> dict[str, float]:
    return {label: count for label, count in counts.items() if count is not None}
