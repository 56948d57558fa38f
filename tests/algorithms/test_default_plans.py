"""A template's plan with one table added, as a new user would write it."""

import tomllib

import foedus
import pytest
from click.testing import CliRunner
from foedus.errors import ConfigError
from foedus.extensions.no_code.simulation import simulate_tabular
from foedus.planning.check.verdict import check_plan
from foedus.researcher.commands.plan import plan as plan_command
from personal_task import make
from tabular_data import make_patients, make_plan, write_sites

PLAN = """
name = "study"
task = "toy"
rounds = 1
privacy = "none"
protection = "auto"
cohort = { minimum = 4, quorum = 3 }
training = { epochs = 1 }
evaluation = { protection = "masks" }
"""


@pytest.fixture
def check(tmp_path):
    def run(table, *flags):
        (tmp_path / "plan.toml").write_text(PLAN + table)
        result = CliRunner().invoke(plan_command, ["check", str(tmp_path / "plan.toml"), "--sites", "4", *flags])
        return " ".join(result.output.split())

    return run


@pytest.mark.parametrize("flags", [(), ("--values", "1000")])
def test_plan_check_accepts_a_named_head_without_a_model(check, flags):
    assert "can run" in check('algorithm = { name = "fedper", head = ["classifier"] }', *flags)


def test_a_masked_simulation_matches_the_head_with_the_real_model():
    tasks, plan = {f"site-{index}": make(index) for index in range(4)}, tomllib.loads(PLAN)
    assert foedus.simulate(tasks, plan, algorithm={"name": "fedper", "head": "decide"}).personal_models
    with pytest.raises(ConfigError, match="'decidr', which matches no tensor"):
        foedus.simulate(tasks, plan, algorithm={"name": "fedper", "head": "decidr"})


@pytest.mark.parametrize(("name", "accepted"), [("ewc", True), ("replay", False)])
def test_plan_check_says_whether_the_default_policy_accepts_the_algorithm(check, name, accepted):
    output = check(f'algorithm = {{ name = "{name}" }}')
    assert "sites must set --max-epsilon none" in output
    assert (f'sites must add "{name}" to algorithms' not in output) == accepted


def test_split_learning_lists_all_conflicts_at_once(check):
    output = check('split = { cut = "2" }')
    assert 'protection = "none"' in output
    assert "evaluation.protection" in output


@pytest.mark.parametrize(
    "table", ['{ name = "bf16", fraction = 0.1 }', '{ download = "int8", download_fraction = 0.1 }']
)
def test_a_dense_codec_explains_why_it_takes_no_fraction(check, table):
    assert "sends every value" in check(f"compression = {table}")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["feddyn", "fedsplit"])
def test_a_tabular_plan_omits_its_server_optimizer_if_the_algorithm_excludes_one(tmp_path, name):
    files = write_sites(tmp_path, make_patients(1500))
    plain, corrected = (simulate_tabular(make_plan(algorithm={"name": one}), files) for one in ("fedavg", name))
    assert corrected.rounds[-1].metrics["mae"] < 1.05 * plain.rounds[-1].metrics["mae"]
    with pytest.raises(ConfigError, match="FedAdam, which a tabular plan uses under DP"):
        simulate_tabular(make_plan(epsilon=4, algorithm={"name": name}), files)


@pytest.mark.parametrize(
    ("name", "keys", "warned"),
    [
        ("scaffold", {}, False),
        ("fednova", {}, True),
        ("fednova", {"training": {"steps": 2}}, False),
        ("feddyn", {}, False),
    ],
)
def test_normalised_updates_with_unequal_steps_get_a_warning(name, keys, warned):
    plan = tomllib.loads(PLAN) | {"algorithm": {"name": name}} | keys
    history = foedus.simulate({f"site-{index}": make(index) for index in range(4)}, plan)
    for notices in (history.notices, check_plan(plan, 4).notices):
        assert any("oscillate" in notice.text for notice in notices) == warned
