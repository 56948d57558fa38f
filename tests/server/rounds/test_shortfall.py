"""The retry settings of serialised plans."""

from __future__ import annotations

import pytest
from foedus.plan import Plan
from plain_runs import plain_keys

PLAN = plain_keys({"name": "toy", "task": "toy", "rounds": 1, "training": {"steps": 1}})


@pytest.mark.parametrize(("given", "limits"), [({}, False), ({"max_failed_rounds": 3}, True)])
def test_serialisation_keeps_whether_attempts_are_limited(given, limits):
    plan = Plan(**PLAN, **given)
    for _ in range(2):
        assert plan.limits_attempts == limits
        plan = Plan.model_validate_json(plan.model_dump_json())
    assert Plan(**plan.model_dump() | {"max_failed_rounds": 1}).limits_attempts
