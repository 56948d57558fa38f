"""The notices that follow from a plan alone."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ...core.notice import Notice
from ...plan import Plan
from ..evaluation_only import describe_evaluation_only
from ..optimizer_state import describe_optimizer_state
from ..shared_noise import describe_shared_noise
from ..tuning import describe_tuning
from .algorithm import check_algorithm, state_algorithm
from .compression import check_norm_bounds, check_rounds, describe_adaptation
from .evaluation import describe_direction, describe_evaluation
from .personal import describe_personalisation
from .robustness import check_rule_under_dp_sgd, check_single_site_abort
from .secagg import check_plan_precision, describe_protection

# Sources run whenever a run is shown, so they must be cheap.
PLAN_SOURCES: tuple[Callable[[Plan], Iterable[Notice]], ...] = (
    describe_evaluation_only,
    describe_tuning,
    state_algorithm,
    check_algorithm,
    describe_protection,
    describe_shared_noise,
    describe_optimizer_state,
    check_single_site_abort,
    check_rule_under_dp_sgd,
    describe_evaluation,
    describe_personalisation,
    describe_direction,
    check_plan_precision,
    check_norm_bounds,
    check_rounds,
    describe_adaptation,
)


def list_plan_notices(plan: Plan) -> list[Notice]:
    """Return the statements and warnings about a fitted plan, or none if it is retired."""
    if plan.retired:
        return []
    return [notice for source in PLAN_SOURCES for notice in source(plan)]
