"""Levels of greetings, and the choices that a plan takes from the table."""

from dataclasses import astuple, replace
from itertools import pairwise

import pytest
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from foedus.protos.features import find_required_level
from foedus.protos.levels import CURRENT, LEVELS, Level, Parties, find_level
from foedus.protos.messages import COMMITTEE_VERSION, Hello, Welcome
from foedus.protos.wire import server_message_from_pb, server_message_to_pb, site_message_from_pb, site_message_to_pb


def test_a_stated_level_counts_whatever_version_the_party_claims():
    hello = site_message_from_pb(site_message_to_pb(Hello("0.2.0", (), 0.0, level=CURRENT)))
    welcome = server_message_from_pb(server_message_to_pb(Welcome("0.3.0", "f", 0.0, 1.0, level=CURRENT)))
    assert find_level(hello) == find_level(welcome) == CURRENT
    assert find_level(replace(hello, level=99)) == CURRENT


def test_each_level_includes_the_lower_ones():
    assert list(LEVELS) == sorted(Level)
    assert LEVELS[CURRENT].committee_version == COMMITTEE_VERSION
    for lower, higher in pairwise(map(astuple, LEVELS.values())):
        assert all(a <= b for a, b in zip(lower, higher, strict=True))


@pytest.mark.parametrize("level", [level for level in Level if level >= Level.V0_3])
def test_a_plan_needs_no_more_than_its_lowest_party(level):
    privacy = {"unit": "example", "target_epsilon": 8, "tune": "auto"}
    written = Plan.model_validate({"name": "n", "task": "t", "privacy": privacy, "aggregator": {"name": "robust"}})
    levels = {"north": CURRENT, "south": level}
    plan = resolve(written, 5, levels=levels).plan
    assert Parties(levels).level == level
    assert find_required_level(plan) <= level
    assert (plan.rounds > 6) == LEVELS[level].short_rounds
    version = plan.aggregator.parameters.get("version", 1) if plan.aggregator.name == "agreement" else 0
    assert version == LEVELS[level].rule_version
