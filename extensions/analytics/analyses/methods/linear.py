"""Linear regression by ordinary least squares."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import ClassVar, Literal

import numpy as np

from .....columns.dictionary import Column
from .....errors import AnalysisFailed
from ..method import Context, Fit, Floats, Request
from ..regression.base import Columns, Regression
from ..regression.newton import SINGULAR, pack_point
from ..regression.tables import compute_f_tail, restore_units, tabulate_coefficients, tabulate_effects
from ..results import Cell


class Linear(Regression):
    """Linear regression, with t intervals and tests.

    Attributes:
        method: Selects this method.
        outcome: The column to explain.
    """

    method: Literal["linear"] = "linear"
    outcome: Column

    _label: ClassVar[str] = "linear regression"
    _has_events: ClassVar[bool] = False
    _num_outcome_totals: ClassVar[int] = 2
    _num_outcome_inputs: ClassVar[int] = 2  # the outcome's centre and scale

    def describe_disclosure(self, context: Context) -> str:  # noqa: ARG002
        return (
            "The server learns, summed over the sites, how often each column is missing and each term is 0 or 1, how "
            "many sites have outliers or no complete record, and the means, variances and covariances of the outcome "
            "and all terms."
        )

    def count_steps(self, context: Context) -> int:  # noqa: ARG002
        return 3

    def fit(self, context: Context) -> Fit:
        sample = yield from self._request_sample(context)
        num_records, num_terms = sample.num_records, sample.design.num_terms
        total, magnitude = sample.outcome_totals
        centre, scale = total / num_records, magnitude / num_records or 1.0
        start = yield from self._request_start(sample, outcome=(centre, scale))
        total_squares = -2 * start.log_likelihood
        if total_squares < SINGULAR * num_records:
            raise AnalysisFailed(
                f"the outcome {self.outcome} is the same in all complete records",
                hint="check how it is coded; if it varies only after its seventh digit, subtract a typical value",
            )
        # One step solves the problem. The next sum gives the residual sum of squares without cancellation.
        point = yield from self._request_point(sample, start.compute_step(), (centre, scale))
        self._check_range(point.log_likelihood)
        step = point.compute_step()
        squares = -2 * point.log_likelihood - float(point.gradient @ step)
        if squares < SINGULAR * max(total_squares, 1.0):
            raise AnalysisFailed(
                f"{', '.join(self.predictors)} determine {self.outcome} exactly, so there are no standard errors",
                hint="remove the predictor from which the outcome was computed",
            )
        freedom = num_records - num_terms - sample.num_intercepts
        variance = scale**2 * squares / freedom
        estimates = restore_units(sample.design, scale * (point.coefficients + step), variance * point.invert(), centre)
        coefficients = tabulate_coefficients(estimates, freedom)
        slopes, forest = tabulate_effects(coefficients, "Slope", is_ratio=False)
        log_likelihood = -num_records / 2 * (math.log(2 * math.pi * variance * freedom / num_records) + 1)
        f_statistic = max(total_squares - squares, 0.0) / num_terms / (squares / freedom)
        statistics: dict[str, Cell] = {
            "R²": 1 - squares / total_squares,
            "Adjusted R²": 1 - squares / total_squares * (num_records - sample.num_intercepts) / freedom,
            "Residual standard deviation": math.sqrt(variance),
            "Residual degrees of freedom": freedom,
            "F": f_statistic,
            "F-test p": compute_f_tail(f_statistic, num_terms, freedom),
            "Log-likelihood": log_likelihood,
            "AIC": 2 * (num_terms + sample.num_intercepts) - 2 * log_likelihood,
        }
        description = (
            f"Linear regression of {self._name_outcome(context)} on {', '.join(self.predictors)} by ordinary least "
            "squares. Confidence intervals and two-sided p-values use the t distribution and assume independent "
            "errors of equal variance."
        )
        return self._make_result(
            sample,
            context,
            description=description,
            statistics=statistics,
            tables=(coefficients, slopes),
            figures=[forest],
        )

    def _list_outcome_columns(self) -> tuple[str, ...]:
        return (self.outcome,)

    def _total_outcome(self, columns: Columns) -> Sequence[float]:
        return columns[self.outcome].sum(), np.abs(columns[self.outcome]).sum()

    def _fit_intercept(self, scores_N: Floats, columns: Columns, request: Request) -> float:
        centre, scale = request.inputs["outcome"]
        return float(np.sum((columns[self.outcome] - centre) / scale - scores_N) / len(scores_N))

    def _compute_derivatives(self, matrix_PN: Floats, columns: Columns, request: Request) -> Floats:
        centre, scale = request.inputs["outcome"]
        residuals_N = (columns[self.outcome] - centre) / scale - np.array(request.inputs["coefficients"]) @ matrix_PN
        return pack_point(-float(residuals_N @ residuals_N) / 2, matrix_PN @ residuals_N, matrix_PN @ matrix_PN.T)
