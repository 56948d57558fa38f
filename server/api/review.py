"""The operator's side of a dry run, in which the sites review a plan that is not submitted."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

from ... import __version__
from ...models.layout import Layout
from ...models.modelfile import ModelFile
from ...plan import Plan
from ...planning.privacy_statement import describe_planned_privacy
from ...protos.objections import sanitise_objections
from ...protos.v1 import operations_pb2
from ...protos.v1.operations_pb2_grpc import OperationsStub
from ..storage.bases import hash_as_stored
from .results import Notice, RunReview, SiteReview, describe_notices
from .submission_upload import serialise_plan
from .versions import require_same_version


async def review_plan(stub: OperationsStub, plan: Plan, model: Path) -> RunReview:
    """Have the sites review a plan with the model file ``model``, of which only the layout and digest are sent."""

    def describe_model() -> operations_pb2.ReviewRunRequest:
        file = ModelFile.open(model)
        file.require_finite()
        return build_review_request(plan, file.layout, hash_as_stored(file), model.stat().st_size)

    return read_review(await ask_for_review(stub, await asyncio.to_thread(describe_model)))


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
        version=__version__,
    )


async def ask_for_review(stub: OperationsStub, request: operations_pb2.ReviewRunRequest) -> operations_pb2.RunReview:
    await require_same_version(stub)
    merged = operations_pb2.RunReview()
    async for message in stub.ReviewRun(request):
        merged.MergeFrom(message)
    return merged


def read_review(message: operations_pb2.RunReview, privacy: str = "") -> RunReview:
    plan = json.loads(message.plan_json)
    sites = tuple(
        SiteReview(
            site=one.site,
            absence=one.absence,
            objections=sanitise_objections(one.objections),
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
