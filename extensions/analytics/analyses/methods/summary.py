"""Summary statistics of several columns, overall and per group: a paper's "Table 1".

The stage "counts" sums the number of records without a group, then per group its size and for each column the number
of missing values and of each category. With noise it also has bounded sums of the numbers, and is the only stage.
Without noise, "totals" gives the means, "deviations" sums the squares around them, which avoids cancellation, and the
stages "quartiles" search for order statistics.

Shape suffixes: R records, G groups, L categories.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator
from typing import ClassVar, Literal

import numpy as np
from pydantic import Field

from .....columns.dictionary import Column
from ...answer import Integers
from ...shape import Shape
from ..descriptive import moments, noise, quantiles
from ..descriptive.groups import OVERALL, check_grouping, count_pairs, index_levels, list_levels, select_groups
from ..descriptive.noise import Value
from ..descriptive.summary_statistics import (
    describe_exact,
    describe_noisy,
    get_range,
    list_notes,
    warn_clipped,
    warn_imprecise,
    warn_missing,
)
from ..descriptive.table_one import Described, make_paper_table, make_tidy_table
from ..method import Context, Exposure, Fit, Floats, Mask, Method, Records, Request, Sums
from ..results import Result

MAX_COLUMNS = 100
MAX_COUNTS = 5000
MAX_SEARCHES = 3000


class Summary(Method):
    """Mean and standard deviation of numbers, and counts and percentages of categories, overall and per group.

    Attributes:
        method: Selects this method.
        columns: The columns to describe. With noise, each number needs a ``range`` in the dictionary.
        by: A category or boolean column that defines the groups. Records without a value in it are excluded.
        medians: The numbers among ``columns`` that also get a median and quartiles. These are values of single records,
            so they cannot be combined with noise.
    """

    method: Literal["summary"]
    columns: tuple[Column, ...] = Field(min_length=1, max_length=MAX_COLUMNS)
    by: Column | None = None
    medians: tuple[Column, ...] = Field(default=(), max_length=MAX_COLUMNS)

    omits_small_groups: ClassVar[bool] = True

    def list_columns(self) -> tuple[str, ...]:
        return self.columns if self.by is None else (*self.columns, self.by)

    def find_used(self, records: Records, context: Context) -> Mask:
        return index_levels(self.by, records, context) < len(list_levels(self.by, context))

    def check(self, context: Context) -> None:
        for names in (self.list_columns(), self.medians):
            if repeated := [name for name in names if names.count(name) > 1]:
                raise ValueError(f"the summary names {repeated[0]!r} twice: remove one")
        check_grouping("by", self.by, context)
        numbers = self._list_numbers(context)
        if others := [name for name in self.medians if name not in numbers]:
            raise ValueError(
                f"medians names {others[0]!r}, which is not a number among columns: add it there or remove it"
            )
        if (num_counts := self._count_counts(context)) > MAX_COUNTS:
            raise ValueError(
                f"the summary needs {num_counts} counts, at most {MAX_COUNTS} are allowed; use fewer columns or groups"
            )
        if quantiles.count_searches(len(self.medians), len(list_levels(self.by, context))) > MAX_SEARCHES:
            raise ValueError("the summary has too many medians for this number of groups; use fewer of either")
        if context.noise_multiplier:
            if self.medians:
                raise ValueError(
                    'medians are always exact: remove them, and ask for kind = "quantile" in a query of [[questions]]'
                )
            for name in numbers:
                get_range(name, context)

    def describe(self) -> str:
        return f"summary of {', '.join(self.columns)}" + (f" by {self.by}" if self.by else "")

    def describe_disclosure(self, context: Context) -> str:  # noqa: ARG002
        scope = f", for each value of {self.by}," if self.by else ""
        medians = (
            f"; for {', '.join(self.medians)} it also learns how many values lie below thresholds that it chooses, "
            "which reveals single values"
        )
        return (
            f"The server learns{scope} the number of records, of missing values and of each category, and the sum and "
            f"sum of squares of each number{medians if self.medians else ''}."
        )

    def count_steps(self, context: Context) -> int:
        if context.noise_multiplier or not self._list_numbers(context):
            return 1
        return 3 + (quantiles.MAX_SEARCH_STEPS if self.medians else 0)

    def count_values(self, request: Request, context: Context) -> tuple[int, int]:
        lengths = {name: len(values) for name, values in request.inputs.items()}
        if request.stage == "counts" and not lengths:
            return self._count_counts(context), 0
        if not context.noise_multiplier:
            num_groups = len(list_levels(self.by, context))
            num_centres = len(self._list_numbers(context)) * num_groups
            if request.stage == "totals" and num_centres and not lengths:
                return 0, num_centres
            if request.stage == "deviations" and num_centres and lengths == {"centres": num_centres}:
                return 0, 2 * num_centres
            if request.stage == "quartiles" and self.medians:
                return quantiles.count_probes(request, len(self.medians), num_groups), 0
        raise ValueError("the request is not a stage of this summary, or has the wrong inputs")

    def compute_sensitivity(self, context: Context) -> Shape:
        return noise.make_shape(context, self._count_counts(context), self._count_touched(context))

    def compute_sums(self, request: Request, records: Records, context: Context) -> Sums:
        groups_R, num_groups = index_levels(self.by, records, context), len(list_levels(self.by, context))
        if request.stage == "counts":
            return Sums(counts=self._count(records, groups_R, context))
        if request.stage == "totals":
            columns = (
                _select_present(records.columns[name], groups_R, num_groups) for name in self._list_numbers(context)
            )
            return Sums(
                reals=np.ravel([np.bincount(groups, values, num_groups) for values, groups in columns]).astype(float)
            )
        if request.stage == "deviations":
            centres = np.reshape(request.inputs["centres"], (-1, num_groups))
            powers = [
                moments.sum_powers(*_select_present(records.columns[name], groups_R, num_groups), centres_G)
                for name, centres_G in zip(self._list_numbers(context), centres, strict=True)
            ]
            return Sums(reals=np.ravel(powers))
        key = "summary/sorted"
        if key not in records.cache:
            records.cache[key] = list(self._sort_values(records, groups_R, num_groups))
        return Sums(counts=quantiles.count_up_to_probes(request, records.cache[key]))

    def measure_exposure(self, request: Request, records: Records, context: Context) -> Exposure:  # noqa: ARG002
        groups_R, num_groups = index_levels(self.by, records, context), len(list_levels(self.by, context))
        cells = [_count_levels(name, records, groups_R, num_groups, context)[:-1].ravel() for name in self.columns]
        # A search narrows down to a single record. Saying so in the first step lets a site refuse at once.
        cells.append(np.ones(len(self.medians), np.int64))
        return Exposure(num_records=int((groups_R < num_groups).sum()), cells=np.concatenate(cells))

    def fit(self, context: Context) -> Fit:
        counts, deviation = noise.read_counts((yield Request(stage="counts")), context, self._count_touched(context))
        names = list_levels(self.by, context)
        starts = np.cumsum([1, *(_count_rows(name, context) for name in self.columns)])[:-1]
        (sizes_G,), *parts = np.split(counts[1:].reshape(-1, len(names)), starts)
        blocks = dict(zip(self.columns, parts, strict=True))
        warnings = (
            noise.warn_excluded(counts[0], deviation, f"without {self.by}", context.withhold_below) if self.by else []
        )

        if deviation:
            kept = list(range(len(names)))
            members = self._list_members(kept)
            sizes = [noise.estimate_count(sizes_G[one].sum(), deviation * math.sqrt(len(one))) for one in members]
            columns = [
                describe_noisy(name, sizes_G, blocks[name], members, deviation, context) for name in self.columns
            ]
            warnings += warn_imprecise(columns) + warn_clipped(columns)
        else:
            kept, omissions = select_groups(names, sizes_G.astype(np.int64), context.withhold_below)
            sizes = [Value(int(sizes_G[one].sum())) for one in self._list_members(kept)]
            columns, cautions = yield from self._describe_exactly(sizes_G, blocks, kept, context)
            warnings += omissions + cautions

        groups = [names[index] for index in kept] if self.by else []
        labels = [OVERALL, *(f"{self.by}: {name}" for name in groups)]
        return Result(
            method=self.method,
            title=self.title or (f"Summary by {self.by}" if self.by else "Summary"),
            description="Each column was summarised over the records of all sites that have a value in it.",
            num_records=int(sizes[0].value or 0),
            tables=(
                make_paper_table(
                    labels, sizes, columns, list_notes(columns, deviation, context), is_noisy=deviation > 0
                ),
                make_tidy_table([OVERALL, *groups], sizes, columns, is_noisy=deviation > 0),
            ),
            warnings=(*warnings, *warn_missing(columns, sizes[0])),
        )

    def _describe_exactly(
        self, sizes_G: Floats, blocks: dict[str, Floats], kept: list[int], context: Context
    ) -> Generator[Request, Sums, tuple[list[Described], list[str]]]:
        members = self._list_members(kept)
        present = {name: sizes_G - blocks[name][0] for name in self._list_numbers(context)}
        statistics, warnings = yield from moments.find_moments(present, members)
        if self.medians:
            is_kept_G = np.isin(np.arange(len(sizes_G)), kept)
            searched = {name: present[name] * is_kept_G for name in self.medians}
            for name, found in (
                yield from quantiles.find_quartiles(searched, is_kept_G, context.withhold_below)
            ).items():
                for values, group in zip(statistics[name], members, strict=True):
                    values.update(found[0 if group == kept else 1 + group[0]])
        columns = [
            describe_exact(name, sizes_G[kept], blocks[name][:, kept], statistics.get(name), len(members), context)
            for name in self.columns
        ]
        return columns, warnings

    def _count(self, records: Records, groups_R: Integers, context: Context) -> Integers:
        num_groups, unit = len(list_levels(self.by, context)), noise.choose_unit(context, self._count_touched(context))
        sizes_G = np.bincount(groups_R, minlength=num_groups + 1) * unit
        parts = [sizes_G[-1:], sizes_G[:-1]]
        for name in self.columns:
            counts_LG = _count_levels(name, records, groups_R, num_groups, context) * unit
            parts.append(counts_LG[-1])
            if context.variables[name].type != "number":
                parts.append(counts_LG[:-1].ravel())
            elif context.noise_multiplier:
                present = _select_present(records.columns[name], groups_R, num_groups)
                parts.append(moments.sum_bounded(*present, num_groups, get_range(name, context), unit).ravel())
        return np.concatenate(parts).astype(np.int64)

    def _sort_values(self, records: Records, groups_R: Integers, num_groups: int) -> Iterator[list[Floats]]:
        for name in self.medians:
            values_R, members_R = _select_present(records.columns[name], groups_R, num_groups)
            yield [np.sort(values_R[members_R == group]) for group in range(num_groups)]

    def _list_members(self, groups: list[int]) -> list[list[int]]:
        """Return the groups that each column of the table covers."""
        return [groups, *([group] for group in groups if self.by)]

    def _list_numbers(self, context: Context) -> list[str]:
        return [name for name in self.columns if context.variables[name].type == "number"]

    def _count_counts(self, context: Context) -> int:
        return 1 + len(list_levels(self.by, context)) * (1 + sum(_count_rows(name, context) for name in self.columns))

    def _count_touched(self, context: Context) -> int:
        """Return the most counts that a record changes: its group's size, one per category and two per number."""
        return 1 + len(self.columns) + len(self._list_numbers(context))


def _count_rows(name: str, context: Context) -> int:
    """Return how many counts a column has per group in the first stage."""
    if context.variables[name].type == "number":
        return 3 if context.noise_multiplier else 1
    return 1 + len(list_levels(name, context))


def _count_levels(name: str, records: Records, groups_R: Integers, num_groups: int, context: Context) -> Integers:
    """Count each category per group, with missing values last. All values of a number form one category."""
    if context.variables[name].type == "number":
        num_levels, levels_R = 1, (~np.isfinite(records.columns[name])).astype(np.int64)
    else:
        num_levels, levels_R = len(list_levels(name, context)), index_levels(name, records, context)
    return count_pairs(levels_R, groups_R, (num_levels + 1, num_groups + 1))[:, :-1]


def _select_present(values_R: Floats, groups_R: Integers, num_groups: int) -> tuple[Floats, Integers]:
    is_present_R = np.isfinite(values_R) & (groups_R < num_groups)
    return values_R[is_present_R], groups_R[is_present_R]
