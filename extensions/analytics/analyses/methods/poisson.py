"""Poisson regression of counts or rates by maximum likelihood."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import ClassVar, Literal

import numpy as np

from .....columns.dictionary import Column
from .....columns.roles import find_time_unit
from ..method import Context, Fit, Floats, Request, Sums
from ..regression.base import SHARED_DISCLOSURE, Columns, Regression, Rule
from ..regression.design import Mask
from ..regression.newton import pack_point, sum_products
from ..regression.tables import compare_with_null, restore_units, tabulate_coefficients, tabulate_effects
from ..results import Cell

OVERDISPERSED = 1.2  # at this dispersion, standard errors are about 10% too small
_Z_99 = 2.326  # the one-sided normal quantile


class Poisson(Regression):
    """Poisson regression, with rate ratios.

    Attributes:
        method: Selects this method.
        outcome: The number of events of each person. A boolean or a category with two levels counts as 0 or 1.
        exposure: The column with each person's time at risk, whose logarithm is the model's offset. Records without
            events and without time at risk are excluded.
    """

    method: Literal["poisson"] = "poisson"
    outcome: Column
    exposure: Column | None = None

    _label: ClassVar[str] = "Poisson regression"
    _num_outcome_totals: ClassVar[int] = 3

    def describe_disclosure(self, context: Context) -> str:  # noqa: ARG002
        return (
            f"{SHARED_DISCLOSURE}, the totals of the outcome and the exposure, and sums of squared residuals and means."
        )

    def find_time_column(self, context: Context) -> str | None:
        if self.exposure is None or context.variables[self.outcome].type == "number":
            return None
        variable = context.variables[self.exposure]
        if variable.combine == "sum" or not find_time_unit(self.exposure, variable):
            return None
        return self.exposure

    def fit(self, context: Context) -> Fit:
        sample = yield from self._request_sample(context)
        num_events, exposure, saturated = sample.outcome_totals
        self._check_range(1 / exposure if exposure else math.inf)
        start = yield from self._request_start(sample, math.log(num_events / exposure))
        point = yield from self._request_maximum(sample, start)
        sums = yield self._make_request("diagnostics", sample, point.coefficients)
        coefficients = tabulate_coefficients(restore_units(sample.design, point.coefficients, point.invert()))
        ratios, forest = tabulate_effects(coefficients, "Rate ratio", is_ratio=True)
        gain, num_terms = point.log_likelihood - start.log_likelihood, sample.design.num_terms
        dispersion = float(sums.reals[0]) / (sample.num_records - num_terms - sample.num_intercepts)
        statistics: dict[str, Cell] = {
            "Events": round(num_events),
            **({"Total exposure": exposure} if self.exposure else {}),
            **compare_with_null(saturated + point.log_likelihood, gain, num_terms + sample.num_intercepts, num_terms),
            "Deviance": max(-2 * point.log_likelihood, 0.0),
            "Dispersion (Pearson χ² / df)": dispersion if math.isfinite(dispersion) else None,
        }
        warnings = self._warn_about_variance(sums.reals, num_events, is_binary=num_events == sample.num_events)
        offset = f", with the logarithm of {self.exposure} as offset" if self.exposure else ""
        description = (
            f"Poisson regression of {self._name_outcome(context)} on {', '.join(self.predictors)} by maximum "
            f"likelihood{offset}. Confidence intervals and two-sided p-values are Wald's, and assume that the "
            "variance equals the mean."
        )
        return self._make_result(
            sample,
            context,
            description=description,
            statistics=statistics,
            tables=(ratios, coefficients),
            figures=[forest],
            warnings=warnings,
        )

    def _warn_about_variance(self, diagnostics: Floats, num_events: float, *, is_binary: bool) -> list[str]:
        """Return a warning if the outcome's variance is not that of a Poisson distribution."""
        if not np.isfinite(diagnostics).all():
            return [
                "The model gives almost no chance to some observed counts, so its intervals and p-values are not "
                "valid. Check the columns for extreme values."
            ]
        if is_binary and not self.exposure:
            return [
                "The outcome is only 0 or 1, so the ratios are risk ratios. Their intervals are too wide unless the "
                "event is rare, because there are no robust standard errors."
            ]
        # The score test for extra-Poisson variance. Pearson's χ² divides by each mean, so an event after a short
        # exposure inflates it even if the model is right.
        _, squared_residuals, squared_means = diagnostics.tolist()
        ratio = squared_residuals / num_events
        if ratio > OVERDISPERSED and squared_residuals - num_events > _Z_99 * math.sqrt(2 * squared_means):
            return [
                f"The counts are overdispersed: their residual variance is {ratio:.2f} times their mean. The "
                f"intervals are too narrow, by a factor of roughly {math.sqrt(ratio):.2f}, and the p-values too small."
            ]
        return []

    def _list_outcome_columns(self) -> tuple[str, ...]:
        return (self.outcome, self.exposure) if self.exposure else (self.outcome,)

    def _list_rules(self) -> tuple[Rule, ...]:
        counts = Rule(f"the outcome {self.outcome} has values that are negative or not whole numbers")
        exposures = Rule(
            f"the exposure {self.exposure} is negative, or 0 in a record with events",
            "sites must correct negative values, and can give an event on the first day a short exposure, such as "
            f"with --replace '{self.exposure}:0=0.5'",
        )
        return (counts, exposures) if self.exposure else (counts,)

    def _find_invalid(self, columns: Columns) -> tuple[Mask, ...]:
        counts = columns[self.outcome]
        is_no_count = (counts < 0) | (counts != np.floor(counts))
        if not self.exposure:
            return (is_no_count,)
        return is_no_count, (columns[self.exposure] < 0) | ((columns[self.exposure] == 0) & (counts > 0))

    def _select_rows(self, columns: Columns, is_complete: Mask) -> np.ndarray:
        return np.flatnonzero(is_complete & (self._get_exposures(columns) > 0))

    def _get_exposures(self, columns: Columns) -> Floats:
        return columns[self.exposure] if self.exposure else np.ones(len(columns[self.outcome]))

    def _total_outcome(self, columns: Columns) -> Sequence[float]:
        """Return the events, the exposure, and the log-likelihood of the model that predicts every count exactly."""
        counts_N = columns[self.outcome]
        # Larger counts overflow the first total anyway, and math.lgamma would raise an error.
        values, repeats = np.unique(counts_N[(counts_N > 0) & (counts_N < 1e100)], return_counts=True)
        log_factorials = np.array([math.lgamma(value + 1) for value in values.tolist()])
        saturated = repeats @ (values * np.log(values) - values - log_factorials)
        return counts_N.sum(), self._get_exposures(columns).sum(), saturated

    def _fit_intercept(self, scores_N: Floats, columns: Columns, request: Request) -> float:  # noqa: ARG002
        log_expected = np.logaddexp.reduce(scores_N + np.log(self._get_exposures(columns)))
        return float(np.log(columns[self.outcome].sum()) - log_expected)

    def _compute_derivatives(self, matrix_PN: Floats, columns: Columns, request: Request) -> Floats:
        counts_N, log_means_N = columns[self.outcome], self._predict_logarithms(matrix_PN, columns, request)
        means_N = np.exp(log_means_N)
        residuals_N = counts_N - means_N
        # Relative to the saturated model, so that large counts do not swamp the differences between iterations.
        log_likelihood = counts_N @ (log_means_N - np.log(np.maximum(counts_N, 1))) + residuals_N.sum()
        return pack_point(log_likelihood, matrix_PN @ residuals_N, sum_products(matrix_PN, means_N))

    def _count_diagnostics(self, num_parameters: int) -> tuple[int, int]:  # noqa: ARG002
        return 0, 3

    def _compute_diagnostics(self, matrix_PN: Floats, columns: Columns, request: Request) -> Sums:
        means_N = np.maximum(np.exp(self._predict_logarithms(matrix_PN, columns, request)), np.finfo(np.float64).tiny)
        squares_N = (columns[self.outcome] - means_N) ** 2
        return Sums(reals=np.array([(squares_N / means_N).sum(), squares_N.sum(), means_N @ means_N]))

    def _predict_logarithms(self, matrix_PN: Floats, columns: Columns, request: Request) -> Floats:
        offsets_N: Floats = np.log(self._get_exposures(columns))
        return np.array(request.inputs["coefficients"]) @ matrix_PN + offsets_N
