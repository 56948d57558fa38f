"""Every runtime of ``simulate`` honours the resolved plan, or says that it cannot."""

import json
import logging
import re

import foedus
import numpy as np
import ordinary_settings
import pytest
from click.testing import CliRunner
from foedus.errors import ConfigError, RoundFailed
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from foedus.simulations.engines import choose_runtime
from foedus.simulations.scenarios.cli import simulate as simulate_command
from foedus.simulations.task_split import split_task
from foedus.simulations.virtual.federation import run_in_time
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from opacus.accountants import PRVAccountant
from opt_outs import OPEN_POLICY, PLAIN
from ordinary_settings import NUM_SITES, combine, list_plans
from tiny_task import make_task

slow = pytest.mark.slow

BASE = PLAIN | {"name": "shift", "task": "shift", "rounds": 1, "training": {"steps": 1}}
UPDATES = {"a": [3.0, 4.0], "b": [0.0, -0.5], "c": [-10.0, 0.0], "d": [0.6, 0.0]}
CLIPPED_MEAN = np.mean([[0.6, 0.8], [0.0, -0.5], [-1.0, 0.0], [0.6, 0.0]], axis=0)
ASYNCHRONOUS = {"coordinator": "asynchronous", "buffer": {"size": 4}}
FAINT_NOISE = {"unit": "site", "noise_multiplier": 1e-3}
DISTRIBUTED_DP = {"protection": "masks", "secure": {"noise": "skellam", "noise_multiplier": 1.0, "clip_norm": 1.0}}


def make_tasks(updates=UPDATES):
    def make(update):
        return foedus.ArrayTask(
            name="shift",
            initial=lambda seed: {"w": np.zeros(2, np.float32)},
            train=lambda arrays, job: ({"w": arrays["w"] + np.float32(update)}, 10, {}),
            evaluate=lambda arrays: (10, {"loss": abs(update[0])}),
        )

    return {site: make(update) for site, update in updates.items()}


def list_codes(history):
    return [notice.code for notice in history.notices]


@pytest.mark.parametrize(
    "keys",
    [
        {"aggregator": {"clip_norm": 1.0}},
        {"secure": {"clip_norm": 1.0}},
        {"privacy": FAINT_NOISE | {"clip_norm": 1.0}},
        {"secure": {"clip_norm": 1.0}} | ASYNCHRONOUS,
        {"secure": {"clip_norm": 1.0}, "coordinator": "gossip", "gossip": {"topology": "leader"}},
        pytest.param({"protection": "masks", "aggregator": {"clip_norm": 1.0}}, marks=slow),
        pytest.param({"protection": "masks", "secure": {"clip_norm": 1.0}}, marks=slow),
        pytest.param({"protection": "masks", "privacy": FAINT_NOISE | {"clip_norm": 1.0}}, marks=slow),
    ],
)
def test_every_spelling_of_the_update_bound_clips(keys):
    history = foedus.simulate(make_tasks(), BASE | keys)
    np.testing.assert_allclose(history.model.trainable_D, CLIPPED_MEAN, atol=5e-3)
    assert ("local_federation" in list_codes(history)) == ("protection" in keys)
    assert history.rounds[0].metrics["loss"] == pytest.approx(13.6 / 4)
    assert history.rounds[0].upload_bytes >= len(UPDATES) * 8


@pytest.mark.parametrize("cohort", [{"sites": ["a", "b", "d"]}, {"exclude": ["c"]}])
@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"protection": "masks"},
        {"fleet": INSTANT_FLEET},
        {"coordinator": "gossip", "gossip": {"topology": "full"}},
        pytest.param({"protection": "masks"} | ASYNCHRONOUS, marks=slow),  # the buffer is larger than the federation
    ],
)
def test_only_the_plans_sites_train_and_evaluate(cohort, keys):
    history = foedus.simulate(make_tasks(), BASE, cohort=cohort, **keys)
    np.testing.assert_allclose(history.model.trainable_D, [1.2, 3.5 / 3], atol=1e-3)
    assert set(history.rounds[0].site_metrics) == {"a", "b", "d"}
    assert history.spec.num_sites == 3


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"cohort": {"exclude": ["e"]}}, "cohort.exclude names 'e'"),
        ({"cohort": {"sites": ["a", "e"]}}, "cohort.sites names 'e'"),
        ({"aggregator": {"name": "fltrust", "reference": "e"}}, "aggregator.reference names 'e'"),
        ({"cohort": {"exclude": list(UPDATES)}}, "cohort.exclude leaves no sites"),
        ({"secure": DISTRIBUTED_DP["secure"]}, "secure.noise"),
    ],
)
def test_a_plan_that_submission_refuses_is_refused(keys, message):
    with pytest.raises(ConfigError, match=message):
        foedus.simulate(make_tasks(), BASE | keys)
    with pytest.raises(ConfigError, match=message):
        run_in_time(Plan.model_validate(BASE | keys), make_tasks())


def test_over_selection_without_a_fleet_is_said_to_count_every_site():
    history = foedus.simulate(make_tasks(), BASE, cohort={"count": 2, "over_selection": 1.0})
    np.testing.assert_allclose(history.model.trainable_D, np.mean(list(UPDATES.values()), axis=0), atol=1e-6)
    assert "over_selection_not_simulated" in list_codes(history)


@pytest.mark.parametrize("keys", [DISTRIBUTED_DP, {"evaluation": {"protection": "masks"}}])
def test_a_fleet_is_refused_where_it_would_be_ignored(keys):
    with pytest.raises(ConfigError, match="cannot model a fleet"):
        foedus.simulate(make_tasks(), BASE | keys, fleet=INSTANT_FLEET)


def test_time_limits_without_a_fleet_are_named():
    plan = BASE | {"cohort": {"round_seconds": 5}, "max_failed_rounds": 1}
    (notice,) = [one for one in foedus.simulate(make_tasks(), plan).notices if one.code == "timing_not_simulated"]
    assert "cohort.round_seconds, max_failed_rounds had no effect" in notice.text
    assert "timing_not_simulated" not in list_codes(foedus.simulate(make_tasks(), plan, fleet=INSTANT_FLEET))


def test_virtual_time_records_and_states_what_submission_does():
    plan = Plan.model_validate(BASE | {"privacy": FAINT_NOISE})
    result, spec = run_in_time(plan, make_tasks()), resolve(plan, len(UPDATES))
    assert (result.run.plan, result.spec.notices) == (spec.plan, spec.notices)
    assert "cohort_fixed" in list_codes(result)
    assert "for each site" in result.privacy


def test_a_spent_budget_that_ends_the_run_is_reported(caplog):
    privacy = {"unit": "site", "noise_multiplier": 2.0, "target_epsilon": 3.0}
    with caplog.at_level(logging.WARNING):
        history = foedus.simulate(make_tasks(), BASE, rounds=50, privacy=privacy)
    assert f"ended after {len(history.rounds)} of 50 rounds: the privacy budget is spent" in caplog.text


@pytest.mark.filterwarnings("ignore:Optimal order")
@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET])
def test_the_statement_has_the_epsilon_of_the_rounds_that_ran(fleet):
    """The target ends the run after two of 50 rounds. The smallest site has the highest sampling rate."""
    history = foedus.simulate(
        make_task(),
        sites=[range(40), range(40, 360)],
        rounds=50,
        training={"steps": 3, "batch_size": 10},
        privacy={"unit": "example", "noise_multiplier": 1.5},
        evaluation={"every": 2, "target": 1e6},
        fleet=fleet,
    )
    reference = PRVAccountant()
    reference.history = [(1.5, 10 / 40, 2 * 3)]
    stated = float(re.match(r"training records: ε = ([\d.]+) at δ = 1e-05", history.privacy)[1])
    assert stated == pytest.approx(reference.get_epsilon(1e-5), abs=0.02)
    assert "held-out records: not protected" in history.privacy
    assert "evaluation_exact" not in list_codes(history.spec)  # real sites add noise


def test_evaluating_on_one_training_record_voids_the_guarantee():
    task = make_task()
    overlapping = foedus.TorchTask(
        name=task.name,
        model=task.model,
        loss=task.loss,
        train_data=task.train_data,
        test_data=lambda: [task.train_data()[0], *task.test_data()],
    )
    history = foedus.simulate(overlapping, combine("dp-sgd"), sites=2)
    assert history.privacy.startswith("training records: not protected")


@slow
@pytest.mark.parity
@pytest.mark.parametrize(
    "plan",
    [
        combine("dp-sgd", "ditto") | {"rounds": 2},
        combine("dp-sgd") | {"cohort": {"count": 2}},
        combine("auto", "dp-sgd", "private-metrics") | {"rounds": 2},
        combine("central-dp", "private-metrics") | {"rounds": 2},
    ],
)
@pytest.mark.usefixtures("noise_limit")
def test_the_statement_and_warnings_are_those_of_a_real_run(plan):
    tasks = split_task(make_task(), {"a": np.arange(60), "b": np.arange(60, 200), "c": np.arange(200, 360)})
    with foedus.local_federation(tasks, policy=OPEN_POLICY) as federation:
        real = federation.client.wait(federation.client.submit(plan, tasks["a"]))
    history = foedus.simulate(tasks, plan).reported
    assert "ε" in real.privacy
    if real.plan["protection"] == "none":
        assert history.privacy == real.privacy
    else:  # real sites round their ε up, because it would show their size
        pattern = re.compile(r"ε = ([\d.]+)")
        assert pattern.sub("", history.privacy) == pattern.sub("", real.privacy)
        for exact, reported in zip(pattern.findall(history.privacy), pattern.findall(real.privacy), strict=True):
            assert float(exact) <= float(reported) <= 1.05 * float(exact)
    simulated, deployed = (
        {one.text for one in run.notices if one.code in list_codes(history.spec)} for run in (history, real)
    )
    assert simulated == deployed


def test_the_command_prints_the_statement_and_the_notes(tmp_path):
    (tmp_path / "private.toml").write_text(
        'title = "t"\ntask = "tiny_task:make_task"\nmeasure = "loss"\npartition.sites = 3\n[plan]\nrounds = 1\n'
        'aggregator = "mean"\ntraining.steps = 1\nprivacy = { unit = "example", noise_multiplier = 1.0 }\n'
    )
    text, data = (CliRunner().invoke(simulate_command, [str(tmp_path / "private.toml"), *j]) for j in ([], ["--json"]))
    assert text.exit_code == 0, (text.output, text.exception)
    (statement,) = json.loads(data.stdout)["data"]["runs"][0]["privacy"]
    assert statement.startswith("training records: ε = ")
    assert f"private: privacy: {statement}" in text.stdout
    assert 'note: protection = "auto" selected "masks"' in text.stderr


@slow
def test_a_local_federation_returns_personal_models_under_the_sites_own_names():
    tasks = split_task(make_task(), {"St Mary's": np.arange(99), "server": np.arange(99, 200), "site-1": [201, 202]})
    plan = combine("ditto") | {"rounds": 2, "training": {"steps": 2, "batch_size": 200}}
    plain = foedus.simulate(tasks, plan)
    local = foedus.simulate(tasks, plan, protection="masks", secure={"clip_norm": 100.0})
    assert "local_federation" in list_codes(local)
    assert local.rounds[-1].site_metrics.keys() == local.personal_models.keys() == tasks.keys()
    for site, model in plain.personal_models.items():
        np.testing.assert_allclose(local.personal_models[site].trainable_D, model.trainable_D, atol=1e-3)


@slow
@pytest.mark.parametrize("keys", [{"secure": {"clip_norm": 1.0}}, ASYNCHRONOUS])
def test_a_failing_task_ends_a_local_federation(keys):
    tasks = make_tasks({"a": [1.0, 1.0], "b": [1.0, 1.0], "c": [1.0, 2.0, 3.0]})
    with pytest.raises(RoundFailed, match="TaskFailed"):
        foedus.simulate(tasks, BASE, protection="masks", **keys)


def list_accepted():
    """Return the singles and pairs of ordinary settings that can run."""
    accepted = {}
    for name, values in list_plans().items():
        try:
            spec = resolve(Plan.model_validate(values), NUM_SITES)
        except ConfigError:
            continue
        if spec.obstacle is None:
            accepted[name] = spec
    return accepted


ACCEPTED = list_accepted()


def test_every_plan_that_can_run_has_a_runtime():
    assert ordinary_settings.SETTINGS.keys() <= ACCEPTED.keys()
    assert len({choose_runtime(spec.plan, None) for spec in ACCEPTED.values()}) == 3


@slow
@pytest.mark.parametrize("name", ACCEPTED)
def test_every_plan_that_can_run_is_simulated(name):
    task, spec = make_task(), ACCEPTED[name]
    history = foedus.simulate(task, combine(*name.split("+")), sites=NUM_SITES)
    assert history.notices[: len(spec.notices)] == spec.notices
    assert [np.isfinite(round.metrics["loss"]) for round in history.rounds] == [True]
    assert np.isfinite(history.model.trainable_D).all()
    assert not np.array_equal(history.model.trainable_D, task.initial(0).trainable_D)
    assert bool(history.privacy) == bool(spec.privacy)
    assert not re.search("planned|no privacy budget has been spent", history.privacy)
    assert len(history.personal_models) == (NUM_SITES if "ditto" in name else 0)


@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET], ids=["in process", "virtual time"])
def test_a_site_without_examples_is_named(fleet):
    empty = foedus.ArrayTask(
        name="shift", initial=lambda seed: {"w": np.zeros(2, np.float32)}, train=lambda arrays, job: (arrays, 0)
    )
    history = foedus.simulate(make_tasks() | {"e": empty}, BASE, fleet=fleet)
    (text,) = (notice.text for notice in history.notices if notice.code == "sites_without_examples")
    assert text.startswith("e trained on no examples")
    assert "sites_without_examples" not in list_codes(foedus.simulate(make_tasks(), BASE, fleet=fleet))


@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET], ids=["in process", "virtual time"])
def test_a_site_that_the_rule_keeps_excluding_is_named(fleet):
    def list_warnings(rounds_out):
        def train(arrays, job):
            return {"w": arrays["w"] + (1e3 if job.round in rounds_out else 1.0)}, 10

        large = foedus.ArrayTask(name="shift", initial=lambda seed: {"w": np.zeros(2, np.float32)}, train=train)
        plan = BASE | {"rounds": 5, "aggregator": {"reject_norm": 100.0}}
        history = foedus.simulate(make_tasks() | {"large": large}, plan, fleet=fleet)
        return [notice.text for notice in history.notices if notice.code == "sites_excluded"]

    (text,) = list_warnings({1, 2, 3, 5})
    assert text.startswith("The rule excluded most updates of large (4 of 5), so")
    assert list_warnings({1, 2, 3}) == []
