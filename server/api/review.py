"""The operator's side of a dry run, in which the sites review a plan that is not submitted."""

from __future__ import annotations

import asyncio
from pathlib import Path

from ...errors import ConfigError
from ...models.layout import Layout
from ...models.modelfile import ModelFile
from ...plan import Plan
from ...planning.outline import NOMINAL_LAYOUT
from ...protos.v1 import operations_pb2
from ..storage.bases import hash_as_stored
from .results import RunReview
from .stub import OperationsStub, require_same_version
from .submission_upload import serialise_plan


async def review_plan(stub: OperationsStub, plan: Plan, model: Path) -> RunReview:
    """Have the sites review a plan with the model file ``model``, of which only the layout and digest are sent."""

    def describe_model() -> operations_pb2.ReviewRunRequest:
        file = ModelFile.open(model)
        file.require_finite()
        return build_review_request(plan, file.layout, hash_as_stored(file), model.stat().st_size)

    await require_same_version(stub, model_bytes=model.stat().st_size)
    return await stub.ReviewRun(await asyncio.to_thread(describe_model))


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
