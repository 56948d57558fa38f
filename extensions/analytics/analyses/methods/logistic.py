"""Logistic regression by maximum likelihood."""

from __future__ import annotations

import math
from typing import ClassVar, Literal

import numpy as np

from .....columns.dictionary import Column
from ..discrimination import NUM_COUNTS, count_risks, evaluate_risks
from ..method import EVENT_CODES_HINT, Context, Fit, Floats, Request, Sums
from ..regression.base import SHARED_DISCLOSURE, Columns, Regression, Rule
from ..regression.design import Mask
from ..regression.newton import pack_point, sum_products
from ..regression.site_intercepts import fit_logistic_intercept
from ..regression.tables import compare_with_null, restore_units, tabulate_coefficients, tabulate_effects
from ..results import Cell

APPARENT = "Apparent performance: it is measured on the records that the model was fitted to, so it is optimistic."


class Logistic(Regression):
    """Logistic regression, with odds ratios, an ROC curve and a calibration plot.

    Attributes:
        method: Selects this method.
        outcome: A boolean, a number that is 0 or 1, or a category with two levels.
    """

    method: Literal["logistic"] = "logistic"
    outcome: Column

    _label: ClassVar[str] = "logistic regression"
    _is_binomial: ClassVar[bool] = True

    def describe_disclosure(self, context: Context) -> str:  # noqa: ARG002
        return (
            f"{SHARED_DISCLOSURE}, and the number of records and events in narrow bands of predicted risk, which can "
            "hold a single record."
        )

    def fit(self, context: Context) -> Fit:
        sample = yield from self._request_sample(context)
        start = yield from self._request_start(
            sample, math.log(sample.num_events / (sample.num_records - sample.num_events))
        )
        point = yield from self._request_maximum(sample, start)
        sums = yield self._make_request("diagnostics", sample, point.coefficients)
        coefficients = tabulate_coefficients(restore_units(sample.design, point.coefficients, point.invert()))
        ratios, forest = tabulate_effects(coefficients, "Odds ratio", is_ratio=True)
        gain, num_terms = point.log_likelihood - start.log_likelihood, sample.design.num_terms
        statistics: dict[str, Cell] = {
            "Events": sample.num_events,
            **compare_with_null(point.log_likelihood, gain, num_terms + sample.num_intercepts, num_terms),
            "McFadden's R²": -gain / start.log_likelihood,
        }
        figures, diagnostics = [forest], []
        if risks := evaluate_risks(sums.counts, context.withhold_below):
            statistics |= {
                "Apparent AUC": risks.auc,
                "AUC 95% CI low": risks.auc_low,
                "AUC 95% CI high": risks.auc_high,
                "Apparent Brier score": risks.brier,
            }
            diagnostics = [table.model_copy(update={"notes": (*table.notes, APPARENT)}) for table in risks.tables]
            figures += [one.model_copy(update={"title": f"{one.title} (apparent)"}) for one in risks.figures]
        description = (
            f"Logistic regression of {self._name_outcome(context)} on {', '.join(self.predictors)} by maximum "
            "likelihood, with Wald confidence intervals and two-sided p-values. Discrimination and calibration are "
            "apparent (in-sample), and were computed from counts in narrow bands of predicted risk."
        )
        return self._make_result(
            sample,
            context,
            description=description,
            statistics=statistics,
            tables=(ratios, coefficients),
            figures=figures,
            diagnostics=diagnostics,
        )

    def _list_outcome_columns(self) -> tuple[str, ...]:
        return (self.outcome,)

    def _list_rules(self) -> tuple[Rule, ...]:
        return (Rule(f"the outcome {self.outcome} has values other than 0 and 1", EVENT_CODES_HINT),)

    def _find_invalid(self, columns: Columns) -> tuple[Mask, ...]:
        return (~np.isin(columns[self.outcome], (0, 1)),)

    def _fit_intercept(self, scores_N: Floats, columns: Columns, request: Request) -> float:  # noqa: ARG002
        return fit_logistic_intercept(scores_N, columns[self.outcome])

    def _compute_derivatives(self, matrix_PN: Floats, columns: Columns, request: Request) -> Floats:
        signs_N = 2 * columns[self.outcome] - 1
        margins_N = signs_N * (np.array(request.inputs["coefficients"]) @ matrix_PN)
        # The probabilities of the observed and the other outcome. Neither is computed as 1 minus the other, which
        # would round a small one to 0 and hide separation.
        observed_N, other_N = _compute_risks(margins_N), _compute_risks(-margins_N)
        log_likelihood = -float(np.logaddexp(0, -margins_N).sum())
        return pack_point(
            log_likelihood, matrix_PN @ (signs_N * other_N), sum_products(matrix_PN, observed_N * other_N)
        )

    def _count_diagnostics(self, num_parameters: int) -> tuple[int, int]:  # noqa: ARG002
        return NUM_COUNTS, 0

    def _compute_diagnostics(self, matrix_PN: Floats, columns: Columns, request: Request) -> Sums:
        logits_N = np.nan_to_num(np.array(request.inputs["coefficients"]) @ matrix_PN)
        return Sums(counts=count_risks(_compute_risks(logits_N), columns[self.outcome]))


def _compute_risks(logits: Floats) -> Floats:
    return 1 / (1 + np.exp(-logits))
