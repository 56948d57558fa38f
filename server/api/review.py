"""The operator's side of a dry run, in which the sites review a plan that is not submitted."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Callable
from pathlib import Path

from ...core.review_rules import BUDGET_EXCEEDED, BUDGET_RESERVED
from ...errors import BudgetExhausted, ConfigError
from ...models.layout import Layout
from ...models.modelfile import ModelFile
from ...plan import Plan
from ...planning.outline import NOMINAL_LAYOUT
from ...privacy.accounting.remainder import MIN_EPSILON
from ...protos.v1 import operations_pb2
from ..storage.bases import hash_as_stored
from .results import RunReview, SiteReview
from .stub import OperationsStub, require_same_version
from .submission_upload import serialise_plan

_MOST_EPSILON = 100.0


async def review_plan(stub: OperationsStub, plan: Plan, model: Path) -> RunReview:
    """Have the sites review a plan with the model file ``model``, of which only the layout and digest are sent."""

    def describe_model() -> operations_pb2.ReviewRunRequest:
        file = ModelFile.open(model)
        file.require_finite()
        return build_review_request(plan, file.layout, hash_as_stored(file), model.stat().st_size)

    await require_same_version(stub, model_bytes=model.stat().st_size)
    return await stub.ReviewRun(await asyncio.to_thread(describe_model))


async def fit_to_budgets(stub: OperationsStub, plan: Plan, model: Path, note: Callable[[str], None]) -> Plan:
    """Replace ``target_epsilon = "remaining"`` with an ε that all sites can afford, which dry runs find.

    The sites then review, approve and charge an ordinary plan with that number.

    Raises:
        ConfigError: A site does not answer, or none has a budget.
        BudgetExhausted: A site has too little left.
    """
    privacy = plan.example_privacy
    if privacy is None or not plan.asks_for_remainder:
        return plan
    target, limiting = _MOST_EPSILON, ""
    while True:
        fitted = plan.model_copy(update={"privacy": privacy.model_copy(update={"target_epsilon": target})})
        offers = {one.site: _read_offer(one, target) for one in (await review_plan(stub, fitted, model)).sites}
        if min(offers.values(), default=target) == target:
            break
        target, limiting = min((offer, site) for site, offer in offers.items())
        if target < MIN_EPSILON:
            text = f"site {limiting} has too little of its privacy budget left for this plan"
            raise BudgetExhausted(text, hint="list it in cohort.exclude, or stop the runs that reserve its budget")
    if not limiting:
        text = f'target_epsilon = "remaining" needs a site with a privacy budget below ε = {_MOST_EPSILON:g}'
        raise ConfigError(text, hint="state a number")
    note(f'target_epsilon = "remaining" is {target:g}, which is what site {limiting} has left')
    return fitted


def _read_offer(review: SiteReview, target: float) -> float:
    """Return ``target`` if a site's budget covers it, and otherwise a lower ε to try."""
    if review.absence:
        text = f"the remaining budget of site {review.site} is unknown: {review.absence}"
        raise ConfigError(text, hint="wait for it, list it in cohort.exclude, or state a number")
    offers = [target]
    for one in review.objections:
        if one.rule in (BUDGET_EXCEEDED, BUDGET_RESERVED, "budget/share"):
            suggested = re.search(r"set privacy\.target_epsilon = ([\d.]+) or less", one.fix)
            # Metrics without a split of their own also need room. Otherwise only the training's ε can be changed.
            if suggested or (one.scope == "evaluation" and "no training records" in one.fix):
                offer = float(suggested[1]) if suggested else target
                offers.append(offer if offer < target else math.floor(9 * target) / 10)
            elif one.scope == "study":
                offers.append(0.0)
    return min(offers)


async def would_evaluate(stub: OperationsStub, plan: Plan) -> bool:
    """Return False if sites accept a plan as it is, and none of them would send metrics."""
    try:
        review = await ask_for_review(stub, build_review_request(plan, NOMINAL_LAYOUT))
    except ConfigError:  # the submission has the real model, and reports any fault
        return True
    accepting = [
        one for one in review.sites if not one.absence and all(each.remedy == "approval" for each in one.objections)
    ]
    return {one.metrics for one in accepting} != {"none"}


def build_review_request(
    plan: Plan, layout: Layout, sha256: str = "", num_bytes: int = 0
) -> operations_pb2.ReviewRunRequest:
    plan_json, stated = serialise_plan(plan)
    return operations_pb2.ReviewRunRequest(
        plan_json=plan_json,
        stated_keys=stated,
        layout_json=layout.to_json(),
        needs_scale=layout.needs_scale,
        model_sha256=sha256,
        model_bytes=num_bytes,
    )


async def ask_for_review(stub: OperationsStub, request: operations_pb2.ReviewRunRequest) -> RunReview:
    await require_same_version(stub)
    return await stub.ReviewRun(request)
