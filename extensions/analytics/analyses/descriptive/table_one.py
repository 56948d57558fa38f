"""Lay out summary statistics as a paper's "Table 1", and as a tidy table for export."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import astuple, dataclass, field

from .....columns.dictionary import Variable
from ..results import Cell, Heading, Table
from .noise import Value
from .quantiles import LEVELS

_Row = tuple[Cell, ...]


@dataclass(slots=True)
class Described:
    """The statistics of one column.

    Attributes:
        column: Its name.
        variable: Its definition.
        values: One value per group, by category (None for the whole column) and name of the statistic.
    """

    column: str
    variable: Variable
    values: dict[tuple[str | None, str], list[Value]] = field(default_factory=dict)

    def add(self, category: str | None, statistic: str, value: Value) -> None:
        """Add a statistic's value for the next group."""
        self.values.setdefault((category, statistic), []).append(value)


def make_tidy_table(
    groups: Sequence[str], sizes: Sequence[Value], columns: Sequence[Described], *, is_noisy: bool
) -> Table:
    """Return a table with one row per statistic and group."""
    series: list[tuple[str | None, str | None, str, Sequence[Value]]] = [(None, None, "records", sizes)]
    series += [(one.column, *key, values) for one in columns for key, values in one.values.items()]
    numbers = ("value", "low", "high") if is_noisy else ("value",)
    rows = tuple(
        (column, category, group, statistic, *astuple(value)[: len(numbers)])
        for column, category, statistic, values in series
        for group, value in zip(groups, values, strict=True)
    )
    headings = (
        *(Heading(key=key, label=key.title(), format="text") for key in ("column", "category", "group", "statistic")),
        *(Heading(key=key, label=key.title()) for key in numbers),
    )
    return Table(name="statistics", title="Summary statistics", headings=headings, rows=rows, is_shown=False)


def make_paper_table(
    labels: Sequence[str], sizes: Sequence[Value], columns: Sequence[Described], notes: Sequence[str], *, is_noisy: bool
) -> Table:
    """Return a table with one column per group, of which the first is all records."""
    headings = (
        Heading(key="characteristic", label="Characteristic", format="text"),
        *(Heading(key=label, label=label, format="text") for label in labels),
    )
    rows: list[_Row] = [("Records", *(_fill("{}", ",d", size) for size in sizes))]
    for one in columns:
        rows += _lay_out_numbers(one, is_noisy) if one.variable.type == "number" else _lay_out_categories(one, is_noisy)
        if any(value.low if is_noisy else value.value != 0 for value in one.values[None, "missing"]):
            rows.append(("  Missing", *(_fill("{}", ",d", value) for value in one.values[None, "missing"])))
    return Table(name="summary", title="Characteristics", headings=headings, rows=tuple(rows), notes=tuple(notes))


def _lay_out_numbers(one: Described, is_noisy: bool) -> Iterator[_Row]:
    name = f"{one.column} ({one.variable.unit})" if one.variable.unit else one.column
    means, spreads = one.values[None, "mean"], one.values[None, "sd"]
    # Two digits of the smallest standard deviation, and at least one decimal.
    scale = min((value.value for value in spreads if value.value), default=abs(means[0].value or 1.0))
    style = f",.{max(1, 1 - math.floor(math.log10(scale)))}f"
    if is_noisy:
        yield f"{name}, mean", *(_fill_interval(style, mean) for mean in means)
        yield f"{name}, SD", *(_fill_interval(style, spread) for spread in spreads)
        return
    yield f"{name}, mean (SD)", *(_fill("{} ({})", style, *pair) for pair in zip(means, spreads, strict=True))
    if (None, "median") in one.values:
        triples = zip(*(one.values[None, statistic] for statistic in LEVELS), strict=True)
        yield f"{name}, median [Q1, Q3]", *(_fill("{1} [{0}, {2}]", style, *triple) for triple in triples)


def _lay_out_categories(one: Described, is_noisy: bool) -> Iterator[_Row]:
    def lay_out(category: str) -> Iterator[str | None]:
        for count, share in zip(one.values[category, "count"], one.values[category, "proportion"], strict=True):
            percentage = _fill_interval(".1%", share) if is_noisy else _fill("{}", ".1%", share)
            yield _fill(f"{{}} ({percentage})" if percentage else "{}", ",d", count)

    if one.variable.type == "boolean":
        yield f"{one.column}, n (%)", *lay_out("yes")
        return
    yield f"{one.column}, n (%)", *("" for _ in one.values[None, "n"])
    for category in one.variable.categories:
        yield f"  {category}", *lay_out(category)


def _fill(template: str, style: str, *values: Value) -> str | None:
    if values[0].value is None:
        return None
    return template.format(*("–" if one.value is None else format(one.value, style) for one in values))


def _fill_interval(style: str, value: Value) -> str | None:
    return _fill("{} [{}, {}]", style, *map(Value, astuple(value)))
