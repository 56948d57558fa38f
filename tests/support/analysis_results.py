"""Results of analyses with every kind of figure, for tests of their rendering."""

from foedus.extensions.analytics.analyses.results import Figure, Heading, Result, Results, Table

TERMS = [("age", 1.0312345678901234, 1.01, 1.05), ("sex: female", 1.0, None, None), ("sex: male", 0.5, 0.25, 1.0)]
CURVES = [
    ("placebo", 0, 1.0, 1.0, 1.0, 1200),
    ("placebo", 12, 0.8, 0.7, 0.9, 900),
    ("placebo", 24, 0.5, 0.4, 0.6, 450),
    ("drug", 0, 1.0, 1.0, 1.0, 40),
    ("drug", 12, 0.9, 0.75, 0.95, 31),
    ("drug", 24, None, None, None, None),
]
POINTS = [(0.1, 0.15, 0.1, 0.2), (0.3, None, None, None), (0.5, 0.7, 0.6, 0.8)]
ROLES = {
    "forest": ("label", "value", "low", "high"),
    "survival": ("group", "time", "value", "low", "high", "at_risk"),
    "roc": ("x", "y", "low", "high"),
    "calibration": ("x", "y", "low", "high"),
}


def make_result(kind, rows, text="Text", is_ratio=True, **settings):
    """Return a result with one table and one figure, and with ``text`` in every name."""
    keys = ROLES[kind]
    headings = [Heading(key=key, label=text, format="text" if key in ("label", "group") else "number") for key in keys]
    table = Table(name=text, title=text, headings=headings, rows=rows, notes=[text])
    columns = {key: key for key in keys}
    figure = Figure(kind=kind, title=text, table=text, columns=columns, x_label=text, is_ratio=is_ratio)
    return Result(method=text, title=text, description=text, tables=[table], figures=[figure], **settings)


def make_results(*results, **settings):
    return Results(**{"name": "study", "sites": ("a", "b", "c"), "results": results} | settings)
