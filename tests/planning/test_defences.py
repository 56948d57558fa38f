"""The defences of a plan that is silent about them, and their opt-outs."""

import json

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.check.verdict import resolve_or_suggest
from foedus.planning.defences import list_missing_defences
from foedus.planning.effects import list_stated_keys
from foedus.planning.resolver import resolve
from foedus.server.api.inputs import load_plan
from foedus.stored_plans import read_stored_plan

BARE = {"name": "study", "task": "risk"}
SPELT_OUT = {"protection": "auto", "aggregator": {"name": "robust"}, "privacy": {"target_epsilon": 8.0}}
SECAGG, DP, ROBUST = "secure aggregation", "differential privacy", "robust aggregation"


def fit(num_sites, **keys):
    """Resolve a plan, and check that the result is the same after each way of passing it on."""
    plan = validate(Plan, BARE | keys, "the plan")
    spec = resolve(plan, num_sites, calibrate=False)
    spec.require_round()
    signed, stated = spec.plan.model_dump_json(), list_stated_keys(plan)
    for passed in (Plan(**BARE | keys), load_plan(plan)[0], Plan.model_validate_json(plan.model_dump_json())):
        assert resolve(passed, num_sites, stated=stated, calibrate=False).plan.model_dump_json() == signed
    assert resolve(read_stored_plan(signed), num_sites, calibrate=False).plan.model_dump() == spec.plan.model_dump()
    return spec


@pytest.mark.parametrize("num_sites", [3, 4, 10])
def test_a_silent_plan_has_all_three_defences(num_sites):
    plan = fit(num_sites).plan
    assert (plan.protection, plan.aggregator.name, plan.privacy.target_epsilon) == ("committee", "agreement", 8)
    assert plan.model_dump_json() == fit(num_sites, **SPELT_OUT).plan.model_dump_json()
    assert not list_missing_defences(plan)


@pytest.mark.parametrize(
    ("keys", "protection", "missing"),
    [
        ({"aggregator": "mean"}, "masks", [ROBUST]),
        ({"protection": "none"}, "none", [SECAGG]),
        ({"privacy": "none"}, "masks", [DP, ROBUST]),
        ({"privacy": None, "aggregator": "robust"}, "committee", [DP]),
        ({"privacy": "none", "protection": "none"}, "none", [SECAGG, DP, ROBUST]),
        ({"privacy": {"target_epsilon": 2}}, "committee", []),
        ({"privacy": {"layers": "all"}}, "committee", []),
        ({"rounds": 5}, "committee", []),
        ({"protection": "masks"}, "masks", [ROBUST]),
        ({"privacy": {"noise": "shared"}}, "masks", [ROBUST]),
        ({"coordinator": "asynchronous"}, "committee", []),
        ({"coordinator": "gossip"}, "none", [ROBUST]),
        ({"coordinator": "gossip", "aggregator": "robust"}, "none", [SECAGG]),
    ],
)
def test_a_key_gives_up_only_the_defences_that_it_excludes(keys, protection, missing):
    plan = fit(5, **keys).plan
    assert (plan.protection, [one.name for one in list_missing_defences(plan)]) == (protection, missing)


@pytest.mark.parametrize("num_sites", [1, 2])
@pytest.mark.parametrize(
    "keys", [{}, {"aggregator": "mean"}, {"coordinator": "asynchronous"}, {"coordinator": "gossip"}]
)
def test_two_sites_keep_only_dp_sgd(num_sites, keys):
    spec = fit(num_sites, **keys)
    assert [one.name for one in list_missing_defences(spec.plan)] == [SECAGG, ROBUST]
    assert "too_few_to_hide" in {notice.code for notice in spec.notices if notice.level == "warning"}


@pytest.mark.parametrize(
    "keys", [{"protection": "auto"}, {"aggregator": "robust"}, {"aggregator": {"f": 1}}, {"secure": {"min_sites": 4}}]
)
def test_two_sites_never_drop_a_stated_defence(keys):
    with pytest.raises(ConfigError, match="takes 3"):
        fit(2, **keys)


def test_two_sites_without_dp_sgd_must_opt_out_of_masks():
    with pytest.raises(ConfigError, match="needs 3 sites") as refusal:
        fit(2, privacy="none")
    assert 'protection = "none"' in refusal.value.hint


@pytest.mark.parametrize(("num_sites", "keys"), [(0, {}), (2, {"cohort": {"minimum": 3}})])
def test_a_plan_that_may_get_more_sites_keeps_its_defences(num_sites, keys):
    assert not list_missing_defences(resolve(Plan(**BARE | keys), num_sites).plan)


@pytest.mark.parametrize("keys", [{"training": {"epochs": 1}}, {"training": {"epochs": 1}, "algorithm": "scaffold"}])
def test_hand_tuned_training_gets_no_noise_by_surprise(keys):
    with pytest.raises(ConfigError, match=r'target_epsilon = 8.*privacy = "none"'):
        fit(4, rounds=3, **keys)
    assert fit(4, rounds=3, privacy="none", **keys).plan.privacy is None


@pytest.mark.parametrize(
    ("keys", "overrides"),
    [({}, {"privacy": None}), ({}, {"rounds": 5}), ({"privacy": None}, {"privacy": {"target_epsilon": 2}})],
)
def test_an_object_follows_a_replaced_key_like_a_dictionary(keys, overrides):
    from_object, from_keys = (load_plan(one, overrides=overrides)[0] for one in (Plan(**BARE | keys), BARE | keys))
    assert from_object.model_dump() == from_keys.model_dump()


def test_training_that_is_added_to_an_object_gets_no_noise_by_surprise():
    with pytest.raises(ConfigError, match="must say whether"):
        load_plan(Plan(**BARE), overrides={"rounds": 3, "training": {"epochs": 1}})


def test_a_misspelt_opt_out_is_named():
    with pytest.raises(ConfigError, match="privcy is not a known key"):
        fit(4, rounds=3, training={"epochs": 1}, privcy="none")


def test_rounds_alone_limit_the_automatic_schedule():
    plan = fit(4, privacy="none", rounds=7).plan
    assert (plan.has_auto_schedule, plan.rounds) == (True, 7)


def test_the_parameters_of_a_task_keep_the_automatic_schedule():
    plan = fit(4, privacy="none", rounds=7, training={"parameters": {"lr": 0.05}}).plan
    assert (plan.has_auto_schedule, plan.rounds, plan.training.parameters) == (True, 7, {"lr": 0.05})
    assert not fit(
        4, privacy="none", rounds=7, training={"parameters": {"lr": 0.05}, "epochs": 1}
    ).plan.has_auto_schedule


def test_a_conflict_with_the_default_rule_names_its_opt_out():
    with pytest.raises(ConfigError) as refusal:
        resolve_or_suggest(Plan(**BARE, secure={"colluders": 1}), 5)
    assert refusal.value.hint.endswith('set aggregator.name = "mean"')


def test_a_stored_plan_takes_no_default():
    plan = read_stored_plan(json.dumps(BARE | {"rounds": 3, "training": {"epochs": 1}}))
    assert (plan.privacy, plan.protection, plan.aggregator.name) == (None, "none", "mean")


@pytest.mark.parametrize(
    ("line", "num_sites", "expected"),
    [
        ("", 4, ["default policy accept"]),
        ("", 2, ["default policy accept", "asked to accept"]),
        ("privacy.target_epsilon = 9", 4, ["--max-epsilon 9"]),
        ('privacy = "none"', 4, ["--max-epsilon none", "asked to accept"]),
        ('privacy = "none"\nprotection = "none"', 4, ["--max-epsilon none", "--profile open"]),
    ],
)
def test_plan_check_names_what_the_sites_must_give_up(tmp_path, line, num_sites, expected):
    (path := tmp_path / "plan.toml").write_text(f'name = "study"\ntask = "risk"\n{line}')
    output = " ".join(CliRunner().invoke(root, ["plan", "check", str(path), "--sites", str(num_sites)]).output.split())
    phrases = ("default policy accept", "--max-epsilon 9", "--max-epsilon none", "asked to accept", "--profile open")
    assert [phrase for phrase in phrases if phrase in output] == expected
