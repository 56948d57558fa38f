"""``privacy.target_epsilon`` implies automatic settings, except in plans that are complete without them."""

import pytest
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, Plan
from foedus.planning.resolver import resolve
from foedus.server.api.submission_upload import serialise_plan
from opt_outs import PLAIN

BUDGET = {"target_epsilon": 8.0}
WITH_UNIT = BUDGET | {"unit": "example"}
LENGTH = {"training": {"epochs": 1}}


def make_plan(privacy, **keys):
    return validate(Plan, PLAIN | {"name": "study", "task": "task", "rounds": 6, "privacy": privacy} | keys, "the plan")


@pytest.mark.parametrize(
    ("privacy", "keys"),
    [
        (BUDGET, {}),
        (BUDGET, LENGTH),
        (BUDGET | {"delta": 1e-6, "clip_norm": 2.0}, {}),
        (WITH_UNIT, {}),
        (WITH_UNIT, {"training": {"parameters": {"gamma": 2}}}),
    ],
)
def test_the_server_receives_the_explicit_form(privacy, keys):
    explicit = make_plan(privacy | {"tune": "auto"}, **keys)
    assert serialise_plan(make_plan(privacy, **keys)) == serialise_plan(explicit)


def test_an_object_without_training_is_tuned():
    assert make_plan(ExamplePrivacy(**BUDGET)).is_tuned


@pytest.mark.parametrize(
    "privacy", [WITH_UNIT, ExamplePrivacy(**BUDGET), BUDGET | {"tune": "none"}, BUDGET | {"unit": "site"}]
)
def test_a_complete_plan_stays_untuned(privacy):
    text = make_plan(privacy, **LENGTH).model_dump_json()
    assert "tune" not in text
    assert Plan.model_validate_json(text).model_dump_json() == text


@pytest.mark.parametrize("privacy", [{"noise_multiplier": 1.0}, BUDGET | {"population": 100}])
def test_other_tables_still_need_a_unit(privacy):
    with pytest.raises(ConfigError, match="unit"):
        make_plan(privacy, **LENGTH)


def test_a_conflict_names_a_fix_that_works():
    keys = {"coordinator": "asynchronous", "buffer": {"size": 1, "algorithm": "fedasync"}}
    with pytest.raises(ConfigError) as caught:
        resolve(make_plan(BUDGET, **keys), 4)
    assert 'set privacy.tune = "none"' in f"{caught.value} {caught.value.hint}"
    assert not resolve(make_plan(BUDGET | {"tune": "none"}, **keys, **LENGTH), 4).plan.is_tuned
