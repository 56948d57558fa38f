"""Gossip plan validation: invalid plans are rejected at submission with a suggested fix."""

from __future__ import annotations

import pytest
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.validation import validate_plan
from plain_runs import plain_keys

GOSSIP = {
    "name": "heart",
    "task": "heart",
    "rounds": 3,
    "training": {"epochs": 1},
    "coordinator": "gossip",
    "gossip": {"topology": "ring"},
}


def test_a_plain_one_is_taken():
    validate_plan(validate(Plan, plain_keys(GOSSIP), "a test"))


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"protection": "masks"}, 'set protection = "auto"'),
        ({"privacy": {"unit": "site", "noise_multiplier": 1.0}}, 'set privacy.unit = "example"'),
        ({"aggregator": {"name": "krum", "f": 1}}, r'gossip.mixing = "clipped"'),
        ({"server_optimizer": {"name": "fedadam"}}, r"remove \[server_optimizer\]"),
        ({"cohort": {"count": 3}}, "remove cohort.fraction, count"),
        ({"cohort": {"late": "keep"}}, "every connected site takes part"),
    ],
)
def test_what_needs_a_model_at_the_server_is_refused(changes, told):
    with pytest.raises(ConfigError, match=told):
        validate_plan(validate(Plan, plain_keys(GOSSIP | changes), "a test"))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"coordinator": "synchronous"}, r'\[gossip\] needs coordinator = "gossip"'),
    ],
)
def test_gossip_table_and_coordinator_require_each_other(changes, reason):
    with pytest.raises(ConfigError, match=f"^a test: {reason}"):
        validate(Plan, plain_keys(GOSSIP | changes), "a test")
