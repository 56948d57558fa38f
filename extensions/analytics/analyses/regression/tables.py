"""The tables and the forest plot of a regression, with Wald intervals and tests."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from ..method import Floats
from ..results import Cell, Figure, Heading, Table
from .design import INTERCEPT, Design

_NEAR_ONE = 0.005  # a ratio with a smaller logarithm is 1.00 to two decimals
_TERM = Heading(key="term", label="Term", format="text")
_INTERVAL = (Heading(key="low", label="95% CI low"), Heading(key="high", label="95% CI high"))
_P_VALUE = Heading(key="p_value", label="p", format="p-value")


@dataclass(frozen=True, slots=True, eq=False)
class Estimates:
    """A model's coefficients in the columns' own units.

    Attributes:
        names: The terms, after the intercept if there is one.
        coefficients: The estimate for each term.
        errors: Its standard error.
        withheld: The terms that rest on too few records to be shown.
        notes: Footnotes.
    """

    names: tuple[str, ...]
    coefficients: Floats
    errors: Floats
    withheld: frozenset[str]
    notes: tuple[str, ...]


def restore_units(design: Design, coefficients: Floats, covariance: Floats, offset: float = 0.0) -> Estimates:
    """Undo the centring and scaling of the terms, and add ``offset`` to the intercept."""
    names, withheld = design.names, design.withheld
    if has_intercept := len(coefficients) > len(names):
        transform = np.diag(np.concatenate([[1.0], 1 / design.scales]))
        transform[0, 1:] = -design.centres / design.scales
        names = (INTERCEPT, *names)
    else:
        transform = np.diag(1 / design.scales)
    restored = transform @ coefficients
    if has_intercept:
        restored[0] += offset
    notes = design.notes
    if withheld:
        notes += ("A term without numbers rests on too few records to be shown. It is still in the model.",)
    return Estimates(names, restored, np.sqrt(np.diag(transform @ covariance @ transform.T)), withheld, notes)


def tabulate_coefficients(estimates: Estimates, degrees_of_freedom: float = math.inf) -> Table:
    """Return the table "coefficients". With finite degrees of freedom, it uses the t distribution."""
    from scipy import special  # sites do not have scipy

    statistics = estimates.coefficients / estimates.errors
    if math.isinf(degrees_of_freedom):
        letter, quantile, tails = "z", special.ndtri(0.975), special.ndtr(-np.abs(statistics))
    else:
        letter, quantile = "t", special.stdtrit(degrees_of_freedom, 0.975)
        tails = special.stdtr(degrees_of_freedom, -np.abs(statistics))
    values, margins = estimates.coefficients, quantile * estimates.errors
    cells = np.column_stack([values, estimates.errors, values - margins, values + margins, statistics, 2 * tails])
    rows = tuple(
        (name, *([None] * len(row) if name in estimates.withheld else row))
        for name, row in zip(estimates.names, cells.tolist(), strict=True)
    )
    headings = (
        _TERM,
        Heading(key="coefficient", label="Coefficient"),
        Heading(key="standard_error", label="Standard error"),
        *_INTERVAL,
        Heading(key="statistic", label=letter),
        _P_VALUE,
    )
    return Table(name="coefficients", title="Coefficients", headings=headings, rows=rows, notes=estimates.notes)


def tabulate_effects(coefficients: Table, label: str, *, is_ratio: bool) -> tuple[Table, Figure]:
    """Return the table and the forest plot of the terms other than the intercept.

    Args:
        coefficients: The result of ``tabulate_coefficients``.
        label: The name of an effect, such as "Odds ratio", which gives the table "odds_ratios".
        is_ratio: Whether an effect is the exponential of a coefficient. If not, the table is only exported.
    """
    key, notes = label.lower().replace(" ", "_"), coefficients.notes
    rows: list[tuple[Cell, ...]] = []
    near_one = []
    for term, value, _, low, high, _, p_value in coefficients.rows:
        if term == INTERCEPT:
            continue
        effect = [value, low, high]
        if is_ratio and value is not None:
            logarithms = np.array(effect, np.float64)
            if np.abs(logarithms).max() < 700:
                effect = np.exp(logarithms).tolist()
            else:
                effect = [None] * 3
                notes += (f"The ratio per unit of {term} is too extreme to show. Use a smaller unit.",)
            if np.abs(logarithms).max() < _NEAR_ONE:
                near_one.append(str(term))
        rows.append((term, *effect, p_value))
    if near_one:
        notes += (f"The ratio per unit of {', '.join(near_one)} rounds to 1. A larger unit is easier to interpret.",)
    headings = (_TERM, Heading(key=key, label=label), *_INTERVAL, _P_VALUE)
    table = Table(
        name=f"{key}s", title=f"{label}s", headings=headings, rows=tuple(rows), notes=notes, is_shown=is_ratio
    )
    figure = Figure(
        kind="forest",
        title=f"{label}s with 95% confidence intervals",
        table=table.name,
        columns={"label": "term", "value": key, "low": "low", "high": "high"},
        x_label=label,
        is_ratio=is_ratio,
    )
    return table, figure


def tabulate_fit(statistics: Mapping[str, Cell]) -> Table:
    """Return the table "fit"."""
    headings = (Heading(key="statistic", label="Statistic", format="text"), Heading(key="value", label="Value"))
    p_value_rows = tuple(index for index, name in enumerate(statistics) if name.endswith(" p"))
    rows = tuple(statistics.items())
    return Table(name="fit", title="Model fit", headings=headings, rows=rows, p_value_rows=p_value_rows)


def compare_with_null(log_likelihood: float, gain: float, num_parameters: int, num_terms: int) -> dict[str, Cell]:
    """Return the fit statistics of a model whose log-likelihood exceeds that without predictors by ``gain``."""
    statistic = max(2 * gain, 0.0)
    return {
        "Log-likelihood": log_likelihood,
        "AIC": 2 * num_parameters - 2 * log_likelihood,
        "Likelihood ratio χ²": statistic,
        "Degrees of freedom": num_terms,
        "Likelihood ratio p": compute_chi_square_tail(statistic, num_terms),
    }


def compute_chi_square_tail(statistic: float, degrees_of_freedom: int) -> float:
    """Return the p-value of a χ² statistic."""
    from scipy import special  # sites do not have scipy

    return float(special.chdtrc(degrees_of_freedom, statistic))


def compute_f_tail(statistic: float, num_terms: int, degrees_of_freedom: int) -> float:
    """Return the p-value of an F statistic."""
    from scipy import special  # sites do not have scipy

    return float(special.fdtrc(num_terms, degrees_of_freedom, statistic))
