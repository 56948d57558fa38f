"""A released client writes out every key of a plan. The keys that its author never set must not count as set."""

import json

import pytest
from foedus.core.configuration import validate_json
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.effects import warn_of_ignored_protection
from foedus.planning.resolver import resolve
from release import RELEASES

SERIALISE = """
import json, sys
from foedus.plan import Plan
base = {"name": "old", "task": "old", "rounds": 3, "training": {"epochs": 1}}
plans = {name: Plan.model_validate(base | keys) for name, keys in json.loads(sys.argv[1]).items()}
print(json.dumps({name: plan.model_dump_json(exclude={"model"}) for name, plan in plans.items()}))
"""
ORDINARY = {
    "default": {},
    "median": {"aggregator": {"name": "median"}},
    "clipped": {"aggregator": {"clip_norm": 2.0}},
    "no evaluation": {"evaluation": {"every": 0}},
    "asynchronous": {"coordinator": "asynchronous", "buffer": {"size": 2}},
    "gossip": {"coordinator": "gossip", "gossip": {"topology": "ring"}},
    "central DP": {"privacy": {"unit": "site", "noise_multiplier": 1.0}, "cohort": {"count": 5}},
    "masks": {"protection": "masks", "cohort": {"minimum": 5}},
    "groups": {"protection": "groups", "cohort": {"minimum": 10}, "aggregator": {"name": "median"}},
}
INEFFECTIVE = {"colluders": {"secure": {"colluders": 2}}}


@pytest.fixture(scope="module", params=RELEASES)
def plans(request):
    version = RELEASES[request.param].export()
    texts = json.loads(version.python("-P", "-c", SERIALISE, json.dumps(ORDINARY | INEFFECTIVE)))
    return {name: validate_json(Plan, text, "the plan") for name, text in texts.items()}


@pytest.mark.parametrize("name", ORDINARY)
def test_defaults_cause_no_refusal_warning_or_clipping(plans, name):
    spec = resolve(plans[name], 10)
    assert "keys_without_effect" not in {notice.code for notice in spec.notices}
    stored = validate_json(Plan, spec.plan.model_dump_json(), "the plan")
    assert not list(warn_of_ignored_protection(stored))
    amended = resolve(stored, 10, running=True).plan
    assert amended.aggregator.clip_norm == plans[name].aggregator.clip_norm


def test_a_protective_key_that_the_author_set_is_refused(plans):
    with pytest.raises(ConfigError, match=r"^secure\.colluders would have no effect"):
        resolve(plans["colluders"], 10)
