"""Cross table of two categorical columns, with a chi-squared test. Shape suffixes: I rows, J columns."""

from __future__ import annotations

from dataclasses import astuple
from typing import Literal

import numpy as np

from .....columns.dictionary import Column
from .....errors import AnalysisFailed
from ...answer import Integers
from ...shape import Shape
from ..descriptive import chi_squared, noise
from ..descriptive.groups import check_grouping, count_pairs, index_levels, list_levels
from ..descriptive.noise import Value
from ..descriptive.suppression import Flags, add_totals, choose_withheld
from ..method import Context, Exposure, Fit, Floats, Method, Records, Request, Sums
from ..results import Cell, Heading, Result, Table

MAX_CELLS = 1000
TOTAL = "Total"
_REQUEST = Request(stage="counts")
_P_LIMITS = (0.001, 0.01, 0.05)
_USELESS_WIDTH = 0.2  # of the interval of a percentage


class Crosstab(Method):
    """Counts and percentages for each pair of categories of two columns, with a chi-squared test of independence.

    Attributes:
        method: Selects this method.
        row: The category or boolean column whose values are the table's rows.
        column: The one whose values are its columns.
    """

    method: Literal["crosstab"]
    row: Column
    column: Column

    def list_columns(self) -> tuple[str, ...]:
        return self.row, self.column

    def check(self, context: Context) -> None:
        if self.row == self.column:
            raise ValueError(f"row and column are both {self.row!r}: name two different columns")
        check_grouping("row", self.row, context, MAX_CELLS)
        check_grouping("column", self.column, context, MAX_CELLS)
        if (num_cells := self._count_cells(context)) > MAX_CELLS:
            raise ValueError(
                f"the cross table has {num_cells} cells, at most {MAX_CELLS} are allowed; merge categories"
            )

    def describe(self) -> str:
        return f"cross table of {self.row} by {self.column}"

    def describe_disclosure(self, context: Context) -> str:  # noqa: ARG002
        return (
            f"The server learns the number of records with each pair of values of {self.row} and {self.column}, and "
            "the number that lack one of them."
        )

    def count_steps(self, context: Context) -> int:  # noqa: ARG002
        return 1

    def count_values(self, request: Request, context: Context) -> tuple[int, int]:
        if request != _REQUEST:
            raise ValueError("a cross table has only the stage 'counts', without inputs")
        return self._count_cells(context) + 1, 0

    def compute_sensitivity(self, context: Context) -> Shape:
        return noise.make_shape(context, self._count_cells(context) + 1)

    def compute_sums(self, request: Request, records: Records, context: Context) -> Sums:  # noqa: ARG002
        counts_IJ = self._count(records, context)
        num_incomplete = len(records.columns[self.row]) - counts_IJ.sum()
        return Sums(counts=np.append(counts_IJ, num_incomplete) * noise.choose_unit(context))

    def measure_exposure(self, request: Request, records: Records, context: Context) -> Exposure:  # noqa: ARG002
        counts_IJ = self._count(records, context)
        return Exposure(num_records=int(counts_IJ.sum()), cells=counts_IJ.ravel())

    def fit(self, context: Context) -> Fit:
        counts, deviation = noise.read_counts((yield _REQUEST), context)
        names = list_levels(self.row, context), list_levels(self.column, context)
        counts_IJ = counts[:-1].reshape(len(names[0]), len(names[1]))
        if counts_IJ.sum() <= noise.MIN_SIGNAL * deviation * np.sqrt(counts_IJ.size):
            hint = "check the columns for missing values" + (", or lower the noise" if deviation else "")
            raise AnalysisFailed(f"too few records have both {self.row} and {self.column}", hint=hint)

        table_IJ = add_totals(counts_IJ)
        withheld_IJ = choose_withheld(table_IJ, 0 if deviation else context.withhold_below)
        cells = _estimate_cells(table_IJ, withheld_IJ, deviation)
        notes = _list_notes(withheld_IJ.any(), deviation, context)
        reason = f"without {self.row} or {self.column}"
        warnings = noise.warn_excluded(counts[-1], deviation, reason, context.withhold_below)
        if deviation and np.median([max(cell[1].width, cell[2].width) for cell in cells.values()]) > _USELESS_WIDTH:
            warnings.append(
                "The noise makes many percentages uncertain by over 10 points. Merge categories or lower the noise."
            )
        tests, cautions = _test_independence(counts_IJ, deviation, is_withheld=bool(withheld_IJ.any()))
        num_records = cells[counts_IJ.shape][0].value
        description = f"Records with a value for both {self.row} and {self.column} were counted over all sites."
        if tests:
            description += " Independence was assessed by Pearson's chi-squared test, not stratified by site."
        return Result(
            method=self.method,
            title=self.title or f"Cross table of {self.row} by {self.column}",
            description=description,
            num_records=None if num_records is None else int(num_records),
            tables=(self._lay_out_counts(names, cells, notes), self._list_cells(names, cells, deviation), *tests),
            warnings=(*warnings, *cautions),
        )

    def _count_cells(self, context: Context) -> int:
        return len(list_levels(self.row, context)) * len(list_levels(self.column, context))

    def _count(self, records: Records, context: Context) -> Integers:
        rows_R, columns_R = (index_levels(name, records, context) for name in self.list_columns())
        num_rows, num_columns = (len(list_levels(name, context)) for name in self.list_columns())
        return count_pairs(rows_R, columns_R, (num_rows + 1, num_columns + 1))[:-1, :-1]

    def _lay_out_counts(self, names: _Names, cells: _Cells, notes: tuple[str, ...]) -> Table:
        labels = [*(f"{self.column}: {name}" for name in names[1]), TOTAL]
        headings = [Heading(key=label, label=label, format="count") for label in labels]
        rows = [
            (name, *(cells[row, column][0].value for column in range(len(labels))))
            for row, name in enumerate((*names[0], TOTAL))
        ]
        first = Heading(key="row", label=self.row, format="text")
        return Table(name="counts", title="Counts", headings=(first, *headings), rows=tuple(rows), notes=notes)

    def _list_cells(self, names: _Names, cells: _Cells, deviation: float) -> Table:
        headings = [Heading(key=key, label=getattr(self, key), format="text") for key in ("row", "column")]
        for heading in (
            Heading(key="count", label="n", format="count"),
            Heading(key="row_proportion", label="% of row", format="proportion"),
            Heading(key="column_proportion", label="% of column", format="proportion"),
        ):
            headings.append(heading)
            if deviation:
                for end in ("low", "high"):
                    headings.append(Heading(key=f"{heading.key}_{end}", label=f"95% {end}", format=heading.format))
        rows: list[tuple[Cell, ...]] = []
        for row, column in np.ndindex(len(names[0]), len(names[1])):
            numbers = [number for value in cells[row, column] for number in astuple(value)[: 3 if deviation else 1]]
            rows.append((names[0][row], names[1][column], *numbers))
        return Table(name="cells", title="Percentages", headings=tuple(headings), rows=tuple(rows))


_Names = tuple[tuple[str, ...], tuple[str, ...]]
_Cells = dict[tuple[int, ...], tuple[Value, Value, Value]]


def _estimate_cells(table_IJ: Floats, withheld_IJ: Flags, deviation: float) -> _Cells:
    """Return each cell's count, share of its row and share of its column."""
    num_terms_IJ = add_totals(np.ones((table_IJ.shape[0] - 1, table_IJ.shape[1] - 1)))

    def estimate_share(cell: tuple[int, ...], total: tuple[int, ...]) -> Value:
        if withheld_IJ[cell] or withheld_IJ[total]:
            return Value()
        spread = deviation * np.sqrt(num_terms_IJ[cell])
        return noise.estimate_share(table_IJ[cell], table_IJ[total], spread, num_terms_IJ[total] / num_terms_IJ[cell])

    cells: _Cells = {}
    for cell in np.ndindex(table_IJ.shape):
        spread = deviation * float(num_terms_IJ[cell]) ** 0.5
        count = Value() if withheld_IJ[cell] else noise.estimate_count(float(table_IJ[cell]), spread)
        cells[cell] = count, estimate_share(cell, (cell[0], -1)), estimate_share(cell, (-1, cell[1]))
    return cells


def _list_notes(is_withheld: bool | np.bool_, deviation: float, context: Context) -> tuple[str, ...]:
    if deviation:
        return (
            f"Each count has noise with a standard deviation of {deviation:.2g}, so totals may not add up. Intervals "
            "cover the value of the pooled records, not of the population.",
        )
    if is_withheld:
        return (
            f"Counts below {context.withhold_below} are withheld, as are counts that would give them away. "
            "Merge rare categories, or lower withhold_below, to see them.",
        )
    return ()


def _test_independence(counts_IJ: Floats, deviation: float, *, is_withheld: bool) -> tuple[list[Table], list[str]]:
    """Return the table of tests, if a test is possible, and cautions."""
    if not deviation:
        counts_IJ = counts_IJ[np.ix_(counts_IJ.any(axis=1), counts_IJ.any(axis=0))]
    df = (counts_IJ.shape[0] - 1) * (counts_IJ.shape[1] - 1)
    if df == 0:
        return [], ["There is no chi-squared test, because one of the columns has only one value."]
    if deviation:
        statistics = {"Pearson, allowing for the noise": chi_squared.compute_noisy_pearson(counts_IJ, deviation)}
    else:
        statistics = {"Pearson": chi_squared.compute_pearson(counts_IJ)}
        if df == 1:
            statistics["Pearson with Yates' correction"] = chi_squared.compute_pearson(counts_IJ, correction=0.5)

    rows: list[tuple[Cell, ...]] = []
    for name, statistic in statistics.items():
        p_value = chi_squared.compute_p_value(statistic, df)
        rows.append((name, None, df, _bracket(p_value)) if is_withheld else (name, statistic, df, p_value))
    notes = (
        ("The exact statistic would give withheld counts away; withhold_below = 0 shows it.",) if is_withheld else ()
    )
    title, headings = "Chi-squared test of independence", chi_squared.TEST_HEADINGS
    expected_IJ, cautions = chi_squared.compute_expected(counts_IJ), []
    if deviation:
        noise_share = deviation**2 / (deviation**2 + max(float(np.median(expected_IJ)), 0.0))
        cautions += chi_squared.warn_about_power("chi-squared", noise_share, "merge categories or lower the noise")
    if expected_IJ.min() < chi_squared.MIN_EXPECTED:
        cautions.append(
            f"Some expected counts are below {chi_squared.MIN_EXPECTED}, so the chi-squared test may be inaccurate. "
            "Merge rare categories."
        )
    return [Table(name="test", title=title, headings=headings, rows=tuple(rows), notes=notes)], cautions


def _bracket(p_value: float) -> str:
    return next((f"<{limit}" for limit in _P_LIMITS if p_value < limit), f"≥{_P_LIMITS[-1]}")
