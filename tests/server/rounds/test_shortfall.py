"""The retry settings of serialised plans."""

from __future__ import annotations

import json

import pytest
from foedus.plan import Plan

PLAN = {"name": "toy", "task": "toy", "rounds": 1, "training": {"steps": 1}}


@pytest.mark.parametrize(("given", "limits"), [({}, False), ({"max_failed_rounds": 3}, True)])
def test_serialisation_keeps_whether_attempts_are_limited(given, limits):
    plan = Plan(**PLAN, **given)
    for _ in range(2):
        assert plan.limits_attempts == limits
        plan = Plan.model_validate_json(plan.model_dump_json())
    assert Plan(**plan.model_dump() | {"max_failed_rounds": 1}).limits_attempts


@pytest.mark.parametrize(("number", "limits"), [(3, False), (0, True), (10, True)])
def test_plan_serialised_by_the_release(number, limits):
    values = json.loads(Plan(**PLAN, max_failed_rounds=number).model_dump_json())
    del values["retry_seconds"], values["cohort"]["straggler_factor"]
    assert Plan.model_validate(values).limits_attempts == limits
