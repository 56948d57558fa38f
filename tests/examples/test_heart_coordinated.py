"""The heart example with the asynchronous and gossip coordinators."""

from __future__ import annotations

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import ConfigError
from foedus.examples.heart.coordinated import switch_coordinator
from foedus.examples.heart.demo import build_plan
from foedus.plan import Gossip


def test_the_buffer_fits_the_protection_and_each_hospital_trains_as_often() -> None:
    example = build_plan(None, None, None)
    plan = switch_coordinator(example, "asynchronous", 4)
    assert plan.buffer is not None
    assert (plan.protection, plan.buffer.size, plan.rounds) == ("masks", 3, 40)  # a sum of two would expose both
    plain = switch_coordinator(build_plan(None, None, None, plain=True), "asynchronous", 4)
    assert (plain.protection, plain.buffer.size, plain.rounds) == ("none", 2, 2 * example.rounds)
    assert switch_coordinator(example, "synchronous", 4) == example


def test_hospitals_gossip_without_the_server_combining_anything() -> None:
    plan = switch_coordinator(build_plan(None, None, None), "gossip", 4)
    assert (plan.coordinator, plan.protection, plan.gossip) == ("gossip", "none", Gossip(topology="ring"))


@pytest.mark.parametrize(("aggregator", "size"), [("mean", 3), ("median", 3), ("multi-krum", 5)])
def test_a_robust_rule_has_as_many_updates_as_it_needs(aggregator: str, size: int) -> None:
    plan = switch_coordinator(build_plan(None, "ipm", aggregator), "asynchronous", 5)
    assert plan.buffer is not None
    assert plan.buffer.size == size


def test_an_unknown_coordinator_is_met_with_the_nearest() -> None:
    asked = CliRunner().invoke(root, ["demo", "heart"], env={"COORDINATOR": "asynchronus"})
    assert isinstance(asked.exception, ConfigError)
    assert asked.exception.hint == "did you mean asynchronous?"
