"""Results of analyses, as tables and figures that can be shown without knowing the method."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Self

from pydantic import SerializerFunctionWrapHandler, model_serializer, model_validator

from ....core.configuration import Settings
from ....core.frames import make_frame

if TYPE_CHECKING:
    import pandas as pd

Cell = str | int | float | None
_ROLES = {
    "forest": ("label", "value", "low", "high"),
    "survival": ("group", "time", "value", "low", "high", "at_risk"),
    "roc": ("x", "y"),
    "calibration": ("x", "y", "low", "high"),
}


class Heading(Settings):
    """A column of a table.

    Attributes:
        key: Its name in CSV files and data frames, such as "odds_ratio".
        label: Its name for a reader, such as "Odds ratio".
        format: How its cells are shown. A "proportion" lies between 0 and 1.
    """

    key: str
    label: str
    format: Literal["text", "count", "number", "proportion", "p-value"] = "number"


class Table(Settings):
    """A table of results. A cell is None if it is suppressed or undefined, and never NaN or infinite.

    Attributes:
        name: Its identifier within the result, in lower case letters and underscores.
        title: Its caption.
        headings: Its columns.
        rows: Its cells, in the order of ``headings``.
        notes: Footnotes.
        is_shown: Whether the terminal and the report print it. All tables are exported.
        p_value_rows: The indices of the rows that hold a p-value, in a table that lists different statistics.
    """

    name: str
    title: str
    headings: tuple[Heading, ...]
    rows: tuple[tuple[Cell, ...], ...]
    notes: tuple[str, ...] = ()
    is_shown: bool = True
    p_value_rows: tuple[int, ...] = ()

    @model_validator(mode="after")
    def _check_rows(self) -> Self:
        if any(len(row) != len(self.headings) for row in self.rows):
            raise ValueError(f"table {self.name!r} needs one cell per heading in every row")
        if not set(self.p_value_rows) <= set(range(len(self.rows))):
            raise ValueError(f"table {self.name!r} lacks one of its p_value_rows")
        return self

    def column(self, key: str) -> list[Cell]:
        """Return the cells of one column."""
        index = [heading.key for heading in self.headings].index(key)
        return [row[index] for row in self.rows]

    def frame(self) -> pd.DataFrame:
        """Return the table as a pandas DataFrame."""
        keys = [heading.key for heading in self.headings]
        return make_frame((dict(zip(keys, row, strict=True)) for row in self.rows), keys)


class Figure(Settings):
    """A plot of one of the result's tables.

    Attributes:
        kind: The kind of plot, which determines the roles that ``columns`` must have:
            "forest" (label, value, low, high), "survival" (group, time, value, low, high, at_risk),
            "roc" (x, y) and "calibration" (x, y, low, high).
        title: Its caption.
        table: The name of the table.
        columns: The key of the column for each role.
        x_label: The label of the horizontal axis.
        is_ratio: Whether a forest plot has a logarithmic axis around 1, instead of a linear one around 0.
        annotation: A short text inside a survival, ROC or calibration plot, such as a test's p-value.
    """

    kind: Literal["forest", "survival", "roc", "calibration"]
    title: str
    table: str
    columns: dict[str, str]
    x_label: str = ""
    is_ratio: bool = False
    annotation: str = ""


class Result(Settings):
    """The result of one analysis.

    Attributes:
        method: The method's name, such as "logistic".
        title: Its heading.
        description: How it was computed, in sentences for the methods section of a paper.
        num_records: The number of records used, or None if it is suppressed or unknown.
        tables: Its tables, with the main one first.
        figures: Its plots.
        warnings: Reasons for caution, such as many excluded records.
        problem: Why the analysis failed, and what to change. A failed analysis has no tables.
        model_json: The model in XGBoost's JSON format, for boosted trees.
    """

    method: str
    title: str
    description: str = ""
    num_records: int | None = None
    tables: tuple[Table, ...] = ()
    figures: tuple[Figure, ...] = ()
    warnings: tuple[str, ...] = ()
    problem: str = ""
    model_json: str = ""

    @model_validator(mode="after")
    def _check_figures(self) -> Self:
        for figure in self.figures:
            table = next((one for one in self.tables if one.name == figure.table), None)
            keys = [heading.key for heading in table.headings] if table else []
            if any(figure.columns.get(role) not in keys for role in _ROLES[figure.kind]):
                raise ValueError(f"a {figure.kind} plot needs columns for {', '.join(_ROLES[figure.kind])}")
        return self

    def table(self, name: str | None = None) -> Table:
        """Return the table of this name, or the main one. Raise ``LookupError`` if there is none."""
        for table in self.tables:
            if name in (None, table.name):
                return table
        raise LookupError(self.problem or f"no table {name!r}; there are {', '.join(one.name for one in self.tables)}")


class Results(Settings):
    """The results of a query's analyses.

    Attributes:
        name: The query's name.
        results: One result per analysis, in the query's order.
        sites: The sites whose records are included.
        warnings: Reasons for caution that concern all results, such as a missing site.
        epsilon: Per-person ε of all results together. None without noise, which gives no DP guarantee.
        delta: δ at which ε is stated, or None without noise.
        query_json: The query with its dictionary, as the sites received it.
        purpose: The query's purpose.
        approval_reference: The query's approval.
        finished: When the results were computed, in Unix seconds.
    """

    name: str
    results: tuple[Result, ...]
    sites: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    epsilon: float | None = None
    delta: float | None = None
    query_json: str = ""
    purpose: str = ""
    approval_reference: str = ""
    finished: float | None = None

    @model_serializer(mode="wrap")
    def _omit_new_defaults(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out the last four keys unless they are set. The server stores none of them; the client adds them."""
        origin = ("query_json", "purpose", "approval_reference", "finished")
        return {key: value for key, value in handler(self).items() if value or key not in origin}
