"""The sites' review of a tabular plan, before its statistics exist."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from ...core.configuration import validate
from ...errors import PolicyRefused
from ...plan import Plan
from ...server.api.results import Notice, RunReview
from ...server.api.review import ask_for_review, build_review_request
from ...server.api.stub import OperationsStub
from .model import Dimensions
from .plan import TabularPlan
from .recipe import draft_plan
from .submission import find_tabular_sites, list_pending_queries

_DRAFT_NOTICE = Notice(
    code="tabular_draft",
    level="info",
    text="The sites reviewed the run with placeholder statistics. 'foedus site data check' checks their tables.",
    round=0,
    num_rounds=0,
)


async def review_tabular(
    stub: OperationsStub, plan: TabularPlan, *, wait_seconds: float, warn: Callable[[str], None]
) -> RunReview:
    """Have the sites review the queries and the run of a tabular plan, with placeholder statistics."""
    return await _review_among(stub, plan, await find_tabular_sites(stub, plan, wait_seconds, warn))


async def require_acceptance(stub: OperationsStub, plan: TabularPlan, sites: list[str]) -> None:
    """Raise PolicyRefused if the sites would refuse a tabular plan, perhaps only after its statistics."""
    review = await _review_among(stub, plan, sites)
    if review.state == "refused":
        raise PolicyRefused(review.reason, hint="nothing was spent; --dry-run shows each site's answer")


async def _review_among(stub: OperationsStub, plan: TabularPlan, sites: list[str]) -> RunReview:
    values = await asyncio.to_thread(draft_plan, plan, len(sites))
    draft = validate(Plan, values, f"the plan {plan.name!r}")
    request = build_review_request(draft, Dimensions.from_parameters(draft.training.parameters).layout)
    request.queries_json.extend(query.model_dump_json() for query in await list_pending_queries(stub, plan, sites))
    review = await ask_for_review(stub, request)
    kept = [notice for notice in review.notices if notice.code != "evaluation_private"]  # its bounds are placeholders
    privacy = review.privacy
    if plan.privacy is not None:
        target = f"ε = {plan.privacy.target_epsilon:g} at δ = {plan.privacy.delta:g}"
        privacy = f"planned: {target} for the statistics, DP-SGD and evaluation together"
    return replace(review, privacy=privacy, notices=(_DRAFT_NOTICE, *kept))
