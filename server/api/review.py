"""The operator's side of a dry run, in which the sites review a plan that is not submitted."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import grpc

from ...core.configuration import validate, validate_json
from ...errors import PolicyRefused, VersionMismatch
from ...models.layout import Layout
from ...models.modelfile import ModelFile
from ...plan import Plan
from ...planning.privacy_statement import describe_planned_privacy
from ...planning.tabular.model import Dimensions
from ...planning.tabular.plan import TabularPlan
from ...planning.tabular.recipe import draft_plan
from ...protos.objections import objections_from_pb
from ...protos.v1 import operations_pb2
from ...protos.v1.operations_pb2_grpc import OperationsStub
from ..compat.older_servers import require_dry_runs, require_known_plan
from ..storage.bases import hash_as_stored
from .results import Notice, RunReview, SiteReview, describe_notices
from .submission_upload import serialise_plan
from .tabular import find_tabular_level, find_tabular_sites, list_pending_queries

_DRAFT_NOTICE = operations_pb2.Notice(
    code="tabular_draft",
    level="info",
    text="The sites reviewed the run with placeholder statistics. 'foedus site data check' checks their tables.",
)


async def review_plan(stub: OperationsStub, plan: Plan, model: Path) -> RunReview:
    """Have the sites review a plan with the model file ``model``, of which only the layout and digest are sent."""

    def describe_model() -> operations_pb2.ReviewRunRequest:
        file = ModelFile.open(model)
        file.require_finite()
        return _build_request(plan, file.layout, hash_as_stored(file), model.stat().st_size)

    return _read_review(await _ask(stub, await asyncio.to_thread(describe_model)))


async def review_tabular(
    stub: OperationsStub, plan: TabularPlan, *, wait_seconds: float, warn: Callable[[str], None]
) -> RunReview:
    """Have the sites review the queries and the run of a tabular plan, with placeholder statistics."""
    return await _review_among(stub, plan, await find_tabular_sites(stub, plan, wait_seconds, warn))


async def require_acceptance(stub: OperationsStub, plan: TabularPlan, sites: list[str]) -> None:
    """Raise PolicyRefused if the sites would refuse a tabular plan, perhaps only after its statistics."""
    with suppress(VersionMismatch):  # the server has no dry runs
        review = await _review_among(stub, plan, sites)
        if review.state == "refused":
            raise PolicyRefused(review.reason, hint="nothing was spent; --dry-run shows each site's answer")


async def _review_among(stub: OperationsStub, plan: TabularPlan, sites: list[str]) -> RunReview:
    values = await asyncio.to_thread(draft_plan, plan, len(sites), await find_tabular_level(stub, sites))
    draft = validate(Plan, values, f"the plan {plan.name!r}")
    request = _build_request(draft, Dimensions.from_parameters(draft.training.parameters).layout)
    request.queries_json.extend(query.model_dump_json() for query in await list_pending_queries(stub, plan, sites))
    message = await _ask(stub, request)
    kept = [notice for notice in message.notices if notice.code != "evaluation_private"]  # its bounds are placeholders
    del message.notices[:]
    message.notices.extend([_DRAFT_NOTICE, *kept])
    privacy = ""
    if plan.privacy is not None:
        target = f"ε = {plan.privacy.target_epsilon:g} at δ = {plan.privacy.delta:g}"
        privacy = f"planned: {target} for the statistics, DP-SGD and evaluation together"
    return _read_review(message, privacy)


def _build_request(plan: Plan, layout: Layout, sha256: str = "", num_bytes: int = 0) -> operations_pb2.ReviewRunRequest:
    plan_json, stated = serialise_plan(plan)
    return operations_pb2.ReviewRunRequest(
        plan_json=plan_json,
        stated_keys=stated,
        layout_json=layout.to_json(),
        needs_scale=layout.needs_scale,
        model_sha256=sha256,
        model_bytes=num_bytes,
    )


async def _ask(stub: OperationsStub, request: operations_pb2.ReviewRunRequest) -> operations_pb2.RunReview:
    merged = operations_pb2.RunReview()
    try:
        async for message in stub.ReviewRun(request):
            merged.MergeFrom(message)
    except grpc.aio.AioRpcError as error:
        require_known_plan(validate_json(Plan, request.plan_json, "the plan"), error)
        await require_dry_runs(stub, error)
        raise
    return merged


def _read_review(message: operations_pb2.RunReview, privacy: str = "") -> RunReview:
    plan = json.loads(message.plan_json)
    sites = tuple(
        SiteReview(
            site=one.site,
            absence=one.absence,
            objections=objections_from_pb(one.objections),
            metrics=one.metrics,
            has_budget=one.has_budget,
        )
        for one in message.sites
    )
    notices, stated = list(message.notices), plan
    if {site.metrics for site in sites} - {"none"} == {"private"}:  # the plan alone would imply exact metrics
        notices = [notice for notice in notices if notice.code != "evaluation_exact"]
        stated = plan | {"evaluation": plan["evaluation"] | {"privacy": True}}
    return RunReview(
        state=message.state,
        reason=message.reason,
        sites=sites,
        plan=plan,
        privacy=privacy or describe_planned_privacy(stated),
        notices=tuple(Notice(**fields) for fields in describe_notices(notices)),
    )
