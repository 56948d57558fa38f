"""A plan's defaults follow the validated value of a number, however it is written."""

import pytest
from foedus.plan import Plan

BASE = {"name": "study", "task": "risk"}


@pytest.mark.parametrize("spell", [str, float])
def test_an_evaluation_needs_no_training(spell):
    assert Plan.model_validate(BASE | {"rounds": spell(0)}) == Plan.model_validate(BASE | {"rounds": 0})


@pytest.mark.parametrize("spell", [str, float])
def test_open_steps_follow_edited_rounds(spell):
    tuned = BASE | {"privacy": {"target_epsilon": 8}}
    stored = Plan.model_validate(tuned).model_dump(mode="json") | {"rounds": spell(6)}
    stored["training"]["steps"] = spell(stored["training"]["steps"])
    assert Plan.model_validate(stored).training.steps == Plan.model_validate(tuned | {"rounds": 6}).training.steps
