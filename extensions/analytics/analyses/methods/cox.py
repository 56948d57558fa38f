"""Cox regression, stratified by site, with Efron's method for tied times.

Risk sets never span sites, so the partial log-likelihood and its derivatives are sums over the sites.
"""

from __future__ import annotations

from typing import ClassVar, Literal

import numpy as np

from .....columns.dictionary import Column
from ..method import EVENT_CODES_HINT, Context, Fit, Floats, Request, Sums
from ..regression.base import SHARED_DISCLOSURE, Columns, Regression, Rule
from ..regression.design import Mask
from ..regression.newton import Point, count_reals, pack_point, sum_products, unpack_point
from ..regression.sample import Sample
from ..regression.tables import (
    compare_with_null,
    compute_chi_square_tail,
    restore_units,
    tabulate_coefficients,
    tabulate_effects,
)
from ..results import Cell, Heading, Table

ALL_TERMS = "(all terms)"


class Cox(Regression):
    """Cox proportional hazards regression, with a separate baseline hazard for each site.

    Attributes:
        method: Selects this method.
        time: The column with the time to the event or to censoring.
        event: The column that says whether the event was observed: a boolean, a number that is 0 or 1, or a category
            with two levels.
    """

    method: Literal["cox"] = "cox"
    time: Column
    event: Column

    _label: ClassVar[str] = "Cox regression"
    _is_stratified: ClassVar[bool] = True
    _divergence: ClassVar[str] = "monotone likelihood"

    def describe_disclosure(self, context: Context) -> str:  # noqa: ARG002
        return f"{SHARED_DISCLOSURE}, and the same derivatives with the events weighted by their order, but no times."

    def find_time_column(self, context: Context) -> str:  # noqa: ARG002
        return self.time

    def fit(self, context: Context) -> Fit:
        sample = yield from self._request_sample(context)
        start = yield from self._request_start(sample)
        point = yield from self._request_maximum(sample, start)
        sums = yield self._make_request("diagnostics", sample, point.coefficients)
        coefficients = tabulate_coefficients(restore_units(sample.design, point.coefficients, point.invert()))
        ratios, forest = tabulate_effects(coefficients, "Hazard ratio", is_ratio=True)
        gain, num_terms = point.log_likelihood - start.log_likelihood, sample.design.num_terms
        statistics: dict[str, Cell] = {
            "Events": sample.num_events,
            **compare_with_null(point.log_likelihood, gain, num_terms, num_terms),
        }
        proportionality = _test_proportionality(sample, point, sums.reals)
        description = (
            f"Cox proportional hazards regression of {self._name_outcome(context)} over {self.time} on "
            f"{', '.join(self.predictors)}, stratified by site, with Efron's method for ties, Wald confidence "
            "intervals and two-sided p-values. Proportional hazards were assessed by score tests of an interaction "
            "between each term and the rank of the event time within its site."
        )
        return self._make_result(
            sample,
            context,
            description=description,
            statistics=statistics,
            tables=(ratios, coefficients),
            figures=[forest],
            diagnostics=[proportionality],
            warnings=_warn_about_proportionality(proportionality),
        )

    def _list_outcome_columns(self) -> tuple[str, ...]:
        return self.event, self.time

    def _list_rules(self) -> tuple[Rule, ...]:
        return (
            Rule(f"the event {self.event} has values other than 0 and 1", EVENT_CODES_HINT),
            Rule(f"the time {self.time} has negative values"),
        )

    def _find_invalid(self, columns: Columns) -> tuple[Mask, ...]:
        return ~np.isin(columns[self.event], (0, 1)), columns[self.time] < 0

    def _select_rows(self, columns: Columns, is_complete: Mask) -> np.ndarray:
        rows = np.flatnonzero(is_complete)
        return rows[np.lexsort((columns[self.event][rows], -columns[self.time][rows]))]

    def _compute_derivatives(self, matrix_PN: Floats, columns: Columns, request: Request) -> Floats:
        risk_sets = _RiskSets(matrix_PN, columns[self.time], columns[self.event], request)
        return risk_sets.sum_derivatives(np.ones(len(risk_sets.ranks_E)))

    def _count_diagnostics(self, num_parameters: int) -> tuple[int, int]:
        return 0, 2 * count_reals(num_parameters)

    def _compute_diagnostics(self, matrix_PN: Floats, columns: Columns, request: Request) -> Sums:
        risk_sets = _RiskSets(matrix_PN, columns[self.time], columns[self.event], request)
        return Sums(reals=np.concatenate([risk_sets.sum_derivatives(risk_sets.ranks_E**power) for power in (1, 2)]))


class _RiskSets:
    """The risk set of each of a site's E events, at the requested coefficients.

    The records are sorted by descending time, with the censored ones first among ties. A risk set is then a prefix of
    the records, and Efron's method interpolates between the prefixes with and without the tied events.

    Attributes:
        ranks_E: The mid-rank of each event's time among the site's events, scaled to lie between -1/2 and 1/2.
    """

    def __init__(self, matrix_PN: Floats, times_N: Floats, events_N: Floats, request: Request) -> None:
        self._rows_E = np.flatnonzero(events_N)
        event_times_E = -times_N[self._rows_E]
        first_E = np.searchsorted(event_times_E, event_times_E, side="left")
        stop_E = np.searchsorted(event_times_E, event_times_E, side="right")
        self._start_E, self._stop_E = self._rows_E[first_E], self._rows_E[stop_E - 1] + 1
        self._removed_E = (np.arange(len(first_E)) - first_E) / (stop_E - first_E)
        self.ranks_E = 0.5 - (first_E + stop_E) / (2 * len(first_E))
        # Records censored before the first event are in no risk set. Centring the others changes no result, and makes
        # the information of a term that is constant at the site vanish instead of leaving a rounding error.
        self._matrix_PN = matrix_PN[:, : self._stop_E.max(initial=0)]
        self._matrix_PN -= self._matrix_PN.sum(axis=1, keepdims=True) / self._matrix_PN.shape[1]
        scores_N = np.array(request.inputs["coefficients"]) @ self._matrix_PN
        self._scores_N = scores_N - scores_N.max(initial=-np.inf)
        self._hazards_N = np.exp(self._scores_N)
        self._totals_E = self._sum_risk_sets(self._hazards_N)
        self._means_PE = np.empty((len(matrix_PN), len(first_E)))
        for term, values_N in enumerate(self._matrix_PN):
            self._means_PE[term] = self._sum_risk_sets(values_N * self._hazards_N) / self._totals_E

    def sum_derivatives(self, weights_E: Floats) -> Floats:
        """Return the packed partial log-likelihood and its derivatives, with a weight for each event."""
        log_likelihood = float(weights_E @ (self._scores_N[self._rows_E] - np.log(self._totals_E)))
        # Summing over each record's risk sets, instead of each risk set's records, needs no matrix per event.
        shares_E, size = weights_E / self._totals_E, len(self._hazards_N) + 1
        by_prefix = np.bincount(self._stop_E, shares_E * (1 - self._removed_E), size)
        by_prefix += np.bincount(self._start_E, shares_E * self._removed_E, size)
        expected_N = self._hazards_N * np.cumsum(by_prefix[:0:-1])[::-1]
        residuals_N = -expected_N
        residuals_N[self._rows_E] += weights_E
        information_PP = sum_products(self._matrix_PN, expected_N) - sum_products(self._means_PE, weights_E)
        return pack_point(log_likelihood, self._matrix_PN @ residuals_N, information_PP)

    def _sum_risk_sets(self, values_N: Floats) -> Floats:
        prefixes = np.concatenate([[0.0], np.cumsum(values_N)])
        sums_E: Floats = (1 - self._removed_E) * prefixes[self._stop_E] + self._removed_E * prefixes[self._start_E]
        return sums_E


def _test_proportionality(sample: Sample, point: Point, reals: Floats) -> Table:
    """Return the score tests for adding each term, and all terms, multiplied by the rank of time."""
    linear, squared = (unpack_point(point.coefficients, half) for half in np.split(reals, 2))
    norms = np.sqrt(np.diag(point.information))
    scores = linear.gradient / norms
    covariance = (squared.information - linear.information @ point.invert() @ linear.information) / np.outer(
        norms, norms
    )
    names = sample.design.names
    tests = [*((name, [index]) for index, name in enumerate(names)), (ALL_TERMS, list(range(len(names))))]
    rows: list[tuple[Cell, ...]] = []
    for name, indices in tests:
        block = covariance[np.ix_(indices, indices)]
        if name in sample.design.withheld or not np.isfinite(block).all() or np.linalg.eigvalsh(block)[0] < 1e-12:
            rows.append((name, None, len(indices), None))
            continue
        statistic = float(scores[indices] @ np.linalg.solve(block, scores[indices]))
        rows.append((name, statistic, len(indices), compute_chi_square_tail(statistic, len(indices))))
    headings = (
        Heading(key="term", label="Term", format="text"),
        Heading(key="statistic", label="χ²"),
        Heading(key="degrees_of_freedom", label="Degrees of freedom", format="count"),
        Heading(key="p_value", label="p", format="p-value"),
    )
    return Table(
        name="proportional_hazards",
        title="Tests of proportional hazards",
        headings=headings,
        rows=tuple(rows),
        notes=("A small p-value suggests that the hazard ratio changes over time.",),
    )


def _warn_about_proportionality(table: Table) -> list[str]:
    p_values = {term: p for term, _, _, p in table.rows if isinstance(p, float)}
    if (overall := p_values.pop(ALL_TERMS, 1.0)) >= 0.05:
        return []
    terms = ", ".join(str(term) for term, p in p_values.items() if p < 0.05)
    return [
        f"The hazards may not be proportional (p = {overall:.2g}){f', mainly for {terms}' if terms else ''}. "
        "A hazard ratio is then an average over the follow-up."
    ]
