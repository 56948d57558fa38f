"""A plan's summary is short and true of its mode, and the reference study needs no warning."""

import pytest
import tomlkit
from click.testing import CliRunner
from foedus.plan import Plan
from foedus.planning.privacy_statement import describe_planned_privacy
from foedus.planning.resolver import resolve
from foedus.planning.summary import summarise_plan
from foedus.researcher.commands.plan import plan as plan_command
from opt_outs import PLAIN

BASE = PLAIN | {"name": "study", "task": "risk", "rounds": 6}
REFERENCE = BASE | {"protection": "auto", "aggregator": {"name": "robust"}, "privacy": {"target_epsilon": 8}}
COLLUSION = "Any two committee members or substitutes who collude can read every update"
SEES_UPDATES = "The server sees every site's update"
NOISY = {"privacy": {"bounds": {"loss": [0, 2]}, "target_epsilon": 2}}


def summarise(plan, **known):
    return " ".join(summarise_plan(plan.model_dump(mode="json"), **known).values())


def check(tmp_path, values, num_sites):
    (tmp_path / "plan.toml").write_text(tomlkit.dumps(values))
    result = CliRunner().invoke(plan_command, ["check", str(tmp_path / "plan.toml"), f"--sites={num_sites}"])
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


@pytest.mark.parametrize(
    ("epsilon", "expected"),
    [(8, "nothing left. A budget never renews. With target_epsilon = 4, two more"), (4, "about ε = 6.2 left")],
)
def test_the_summary_begins_with_the_budget(tmp_path, epsilon, expected):
    output = check(tmp_path, REFERENCE | {"privacy": {"target_epsilon": epsilon}}, 4)
    assert output.index(expected) < output.index("ε protects one record") < output.index("rounds of task")


@pytest.mark.parametrize("num_sites", [4, 5, 10])
def test_the_reference_study_has_a_short_summary_and_no_warning(tmp_path, num_sites):
    output = check(tmp_path, REFERENCE, num_sites)
    assert COLLUSION in output
    assert "DP-SGD spends ε = 8 (δ = 1e-05) at each site" in output
    assert "warning" not in output
    spec = resolve(Plan.model_validate(REFERENCE), num_sites)
    assert len(summarise(spec.plan).split()) <= 120
    assert "committee_trust" in {notice.code for notice in spec.notices}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"protection": "auto"}, "their sum over at least 3 sites"),
        ({"protection": "auto", "aggregator": {"name": "robust"}}, COLLUSION),
        ({"protection": "auto", "aggregator": {"name": "krum", "f": 1}}, "result (one site's update)"),
        ({"protection": "homomorphic"}, "colludes with the server can read every update"),
        ({"coordinator": "gossip", "gossip": {"topology": "ring"}}, "neighbours see its model"),
        ({"coordinator": "gossip", "gossip": {"topology": "leader"}}, "leader sees every site's model"),
        ({"coordinator": "gossip", "gossip": {"topology": "groups", "mixing": "masked"}}, "mean of a group's models"),
        ({"split": {"cut": "1"}}, "split worker see every site's update, activations"),
        ({"rounds": 0}, "send no update"),
        ({"protection": "masks", "secure": {"noise": "skellam", "noise_multiplier": 1}}, "Distributed DP spends"),
    ],
)
def test_each_mode_is_described_before_and_after_fitting(changes, expected):
    plan = Plan.model_validate(BASE | {"training": {"steps": 1}} | changes)
    for text in (summarise(plan), summarise(resolve(plan).plan)):
        assert expected in text
        assert SEES_UPDATES not in text
        assert len(text.split()) <= 120


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "no differential privacy"),
        ({"coordinator": "asynchronous", "buffer": {"size": 3}}, "exact unless its privacy budget forbids"),
        ({"evaluation": {"every": 0}}, "Nothing is evaluated"),
        ({"evaluation": {"protection": "masks"}}, "exact evaluation metrics pooled"),
        ({"evaluation": NOISY}, "Evaluation spends ε = 2"),
        ({"evaluation": NOISY | {"protection": "masks"}}, "noisy evaluation metrics, pooled"),
        ({"privacy": {"unit": "site", "target_epsilon": 3}}, "does not protect against the server"),
        ({"privacy": {"unit": "example", "noise_multiplier": 1.5}}, "grows with use (noise_multiplier 1.5)"),
    ],
)
def test_a_plain_run_says_that_the_server_sees_updates(changes, expected):
    text = summarise(Plan.model_validate(BASE | {"training": {"steps": 1}} | changes))
    assert SEES_UPDATES in text
    assert expected in text


def test_an_extended_run_does_not_claim_its_target():
    plan = Plan.model_validate(REFERENCE)
    assert "after round 4 spend more" in summarise(plan, calibrated_rounds=4)
    assert "spend more" not in summarise(plan)


def test_a_tabular_plan_states_its_total(tmp_path):
    tabular = {"model": "logistic", "target": "ill", "classes": ["no", "yes"], "features": ["age"]}
    output = check(tmp_path, {"name": "study", "tabular": tabular, "privacy": {"target_epsilon": 4}}, 5)
    assert "DP-SGD and evaluation together spend ε = 4" in output


def test_a_stored_plan_of_a_retired_mode_keeps_its_privacy_statement():
    noised = {"protection": "masks", "secure": {"noise": "skellam", "noise_multiplier": 1}, "training": {"steps": 1}}
    stored = Plan.model_validate(BASE | noised).model_dump(mode="json") | {"protection": "groups"}
    summary = summarise_plan(stored)
    assert 'The protection "groups"' in summary["reveals"]
    assert "Distributed DP spends" in summary["costs"]
    assert "distributed (site-level) DP" in describe_planned_privacy(stored)
