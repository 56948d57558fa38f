"""``aggregator.name = "robust"`` becomes a concrete rule that suits the plan, with the reason, or a clear error."""

import json

import numpy as np
import pytest
from click.testing import CliRunner
from foedus.aggregators import rule
from foedus.aggregators.registry import aggregator_for
from foedus.cli import root
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from foedus.planning.validation import validate_plan
from ordinary_settings import BASE
from plan_keys import with_keys

DP_SGD = {"privacy.unit": "example", "privacy.noise_multiplier": 1.0}
AUTO = {"protection": "auto"}


def make_plan(changes):
    return validate(Plan, with_keys(BASE, {"aggregator.name": "robust"} | changes), "plan")


@pytest.mark.parametrize(
    ("changes", "num_sites", "name", "level"),
    [
        ({}, 0, "geometric-median", "info"),
        ({}, 3, "geometric-median", "info"),
        ({"aggregator.f": 2}, 5, "geometric-median", "info"),
        ({"cohort.minimum": 3}, 2, "geometric-median", "info"),
        ({"coordinator": "asynchronous", "buffer.size": 4}, 5, "geometric-median", "info"),
        (AUTO, 4, "geometric-median", "info"),
        (AUTO, 10, "geometric-median", "info"),
        (DP_SGD, 4, "agreement", "warning"),
        (AUTO | DP_SGD, 5, "agreement", "warning"),
        (DP_SGD | {"coordinator": "asynchronous", "buffer.size": 4}, 5, "trimmed-mean", "warning"),
        (DP_SGD | {"aggregator.clip_norm": 1.0}, 5, "trimmed-mean", "warning"),
    ],
)
def test_the_stored_plan_names_the_selected_rule(changes, num_sites, name, level):
    spec = resolve(make_plan(changes), num_sites)
    f = changes.get("aggregator.f", 1)
    assert (spec.plan.aggregator.name, spec.plan.aggregator.f) == (name, f)
    assert spec.plan.protection == (
        "committee" if changes.get("protection") == "auto" else make_plan(changes).protection
    )
    (notice,) = (notice for notice in spec.recorded_notices if notice.code == "rule_selected")
    assert f"selected {name} with f = {f}." in notice.text
    assert notice.level == level
    assert resolve(spec.plan, num_sites).plan == spec.plan
    validate_plan(spec.plan)


def test_the_default_rule_keeps_an_unusual_update_and_bounds_a_huge_one():
    aggregator = aggregator_for(resolve(make_plan({}), 7).plan.aggregator)
    updates_ND = np.random.default_rng(0).standard_normal((7, 1000)).astype(np.float32)
    updates_ND[0] *= 1.5
    np.testing.assert_allclose(aggregator(updates_ND).update_D, updates_ND.mean(axis=0), atol=1e-5)
    updates_ND[0] *= 1e6
    shift = np.linalg.norm(aggregator(updates_ND).update_D - updates_ND[1:].mean(axis=0))
    assert shift < 0.3 * np.linalg.norm(updates_ND[1])


def test_dp_sgd_gets_a_warning_about_the_limits():
    warnings = {one.code: one.text for one in resolve(make_plan(DP_SGD), 5).notices if one.level == "warning"}
    assert "an attacker who knows the rule can still ruin the model" in warnings["rule_selected"]
    assert "distance_rule_under_dp" not in warnings


def test_a_gossip_leader_gets_the_same_rule_as_a_server():
    plan = resolve(make_plan({"coordinator": "gossip", "gossip.topology": "leader"}), 10).plan
    assert plan.aggregator == resolve(make_plan({}), 10).plan.aggregator


@pytest.mark.parametrize(
    ("changes", "num_sites", "check", "hint"),
    [
        ({}, 2, "too-few-sites", "cohort.minimum = 3"),
        (AUTO | {"aggregator.f": 2}, 4, "too-few-sites", "lower aggregator.f"),
        ({"protection": "masks"}, 5, "protection", 'protection = "auto"'),
        ({"privacy.unit": "site", "privacy.noise_multiplier": 1.0}, 5, "central-dp", "DP-SGD"),
        (AUTO | {"secure.noise": "skellam", "secure.noise_multiplier": 1.0}, 5, "distributed-dp", "DP-SGD"),
        (AUTO | DP_SGD | {"privacy.noise": "shared"}, 5, "shared-noise", '"local"'),
        ({"coordinator": "gossip", "gossip.topology": "ring"}, 5, "gossip", '"clipped"'),
        ({"aggregator.m": 2}, 5, "options", "name the rule"),
        ({"aggregator.f": 0}, 5, "f", "remove aggregator.f"),
        ({"aggregator.weighting": "examples"}, 5, "weighting", "remove aggregator.weighting"),
    ],
)
def test_a_plan_without_a_robust_rule_is_refused(changes, num_sites, check, hint):
    with pytest.raises(ConfigError, match='aggregator "robust"') as raised:
        resolve(make_plan(changes), num_sites)
    assert raised.value.rules == (f"robust/{check}",)
    assert hint in raised.value.hint


def test_arrays_have_no_plan_to_select_from():
    with pytest.raises(ConfigError, match="selects a rule from a plan") as raised:
        rule("robust", f=1)
    assert 'smoothing="auto"' in raised.value.hint


def test_plan_check_shows_the_rule_and_the_reason(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text('name = "a"\ntask = "a"\nprivacy = "none"\naggregator = "robust"\n')
    command = ["plan", "check", str(path), "--sites", "5"]
    assert "selected geometric-median with f = 1" in CliRunner().invoke(root, command).output
    data = json.loads(CliRunner().invoke(root, [*command, "--json"]).output)["data"]
    assert (data["rule"], data["tolerates"]["attackers"]) == ("geometric-median", 1)
