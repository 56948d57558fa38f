"""FedBN, FedPer and Ditto in simulations: their models, metrics, privacy accounting and refusals."""

from dataclasses import replace

import foedus
import numpy as np
import pytest
from foedus.algorithms.personalised import add_global_metrics
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.torch_task import TorchTask
from foedus.client_sdk.training.algorithm.runner import dp_sgd_parameters, train_model
from foedus.errors import ConfigError
from foedus.extensions.no_code.simulation import simulate_tabular
from foedus.models.site_state import SiteState
from foedus.plan import AlgorithmPlan, ExamplePrivacy, LocalTraining
from foedus.privacy import epsilon
from foedus.privacy.evaluation import sensitivity
from foedus.simulations.scenarios.figures import compute_site_figures
from foedus.simulations.scenarios.outcome import run_case
from foedus.simulations.scenarios.settings import read_scenario
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from personal_task import TRAINING, assert_matches, compute_loss, make, run_reference
from plain_runs import plain_plan
from tabular_data import make_patients, make_plan, write_sites

ALGORITHMS = ["fedbn", "fedper", "ditto"]
BOUNDS = {"bounds": {"loss": (0, 5)}, "noise_multiplier": 0.001}


def simulate(algorithm, options=(), sites=3, **keys):
    tasks = {f"site-{index}": make(index) for index in range(sites)}
    return foedus.simulate(
        tasks, **{"rounds": 3, "training": TRAINING, "algorithm": {"name": algorithm, **dict(options)}} | keys
    )


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"training": TRAINING | {"proximal_mu": 0.5}},
        pytest.param({"fleet": INSTANT_FLEET}, marks=pytest.mark.slow),
        pytest.param({"vectorised": True}, marks=pytest.mark.slow),
    ],
    ids=["default", "proximal", "virtual", "vectorised"],
)
def test_models_and_metrics_match_plain_pytorch(algorithm, keys):
    history, mu = simulate(algorithm, **keys), keys.get("training", {}).get("proximal_mu", 0)
    shared, own = run_reference(algorithm, make().initial(0), 3, 3, mu=mu)
    assert_matches(history.model, shared)
    for index, state in enumerate(own):
        assert_matches(history.personal_models[f"site-{index}"], state)
        metrics = history.rounds[-1].site_metrics[f"site-{index}"]
        assert metrics["loss"] == pytest.approx(compute_loss(state, index), abs=1e-4)
        assert metrics["global/loss"] == pytest.approx(compute_loss(shared, index), abs=1e-4)
    assert len(history.site_frame()) == 9
    assert ("global_model_incomplete" in {notice.code for notice in history.notices}) == (algorithm != "ditto")


def test_a_site_that_has_not_trained_has_the_global_model():
    history = simulate("fedper", rounds=1, cohort={"count": 2})
    models = history.personal_models.values()
    assert sum(np.array_equal(model.trainable_D, history.model.trainable_D) for model in models) == 1


def test_later_options_cannot_make_a_personal_tensor_shared():
    task, state = make(), SiteState()
    received = task.initial(0)
    for options in ({}, {"head": "scale"}):
        plan = AlgorithmPlan(name="fedper", **options)
        job = TrainingJob(
            run="r", round=1, site="s", training=LocalTraining(**TRAINING), seed=0, algorithm=plan, state=state
        )
        sent, state = train_model(task, received, job).model, state.advance()
        assert np.array_equal(sent.arrays()["decide.weight"], received.arrays()["decide.weight"])


@pytest.mark.parametrize("evaluation", [{"protection": "masks"}, {"privacy": BOUNDS}], ids=["masks", "private"])
def test_protected_evaluation_releases_both_models(evaluation):
    exact, protected = (simulate("fedper", rounds=1, evaluation=one).rounds[0] for one in ({}, evaluation))
    assert protected.metrics == pytest.approx({name: exact.metrics[name] for name in ("loss", "global/loss")}, abs=5e-3)
    assert bool(protected.site_metrics) == ("privacy" in evaluation)


@pytest.mark.parametrize(("evaluate_global", "num_metrics"), [(True, 2), (False, 1)])
def test_the_second_model_raises_the_sensitivity(evaluate_global, num_metrics):
    algorithm = {"name": "ditto", "evaluate_global": evaluate_global}
    plan = plain_plan(
        name="a", task="a", rounds=1, training=TRAINING, algorithm=algorithm, evaluation={"privacy": BOUNDS}
    )
    assert add_global_metrics(expanded := add_global_metrics(plan)) == expanded
    assert sensitivity(expanded.evaluation.privacy) == pytest.approx((num_metrics + 1) ** 0.5)
    assert len(simulate("ditto", algorithm, 1, rounds=1).rounds[0].metrics) == 2 * num_metrics


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_every_training_uses_dp_sgd_and_is_charged(algorithm):
    ran = []

    class Watched(TorchTask):
        def train(self, received, job):
            pytest.fail("trained without DP-SGD")

        def train_privately(self, received, job):
            ran.extend(self.private_terms(job).events)
            return super().train_privately(received, job)

    # The search for statistics follows every caller of ``draw``, and so reaches the reference's averages.
    task = Watched(**vars(make(norm="layer")) | {"public_class_weights": True, "public_preprocessing": True})
    job = TrainingJob(
        run="r",
        round=1,
        rounds=5,
        site="s",
        seed=0,
        training=LocalTraining(steps=4, batch_size=10),
        privacy=ExamplePrivacy(unit="example", clip_norm=1, target_epsilon=3, delta=1e-5),
        algorithm=AlgorithmPlan(name=algorithm),
        state=SiteState(),
    )
    (charged,) = dp_sgd_parameters(task, job).events
    train_model(task, task.initial(0), job)
    assert [replace(event, steps=charged.steps) for event in ran] == [charged] * len(ran)
    assert sum(event.steps for event in ran) == charged.steps == (8 if algorithm == "ditto" else 4)
    assert 2.9 < epsilon([charged] * 5, 1e-5) <= 3


@pytest.mark.parametrize(
    ("algorithm", "options", "keys", "message"),
    [
        ("fedper", {"head": ["decide", "decidr"]}, {}, "'decidr', which matches no tensor"),
        ("fedper", {"head": "*"}, {}, "share nothing"),
        ("fedbn", {"layers": ["group"]}, {}, "no normalisation layer"),
        ("ditto", {"strength": 20}, {}, "diverge"),
        ("ditto", {}, {"coordinator": "gossip", "gossip": {"topology": "ring"}}, "gossip"),
        ("ditto", {"evaluate_global": False}, {"evaluation": {"metric": "global/loss"}}, "not evaluated"),
    ],
)
def test_refusals(algorithm, options, keys, message):
    with pytest.raises(ConfigError, match=message):
        simulate(algorithm, options, **keys)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_local_buffers_are_part_of_the_personal_model(algorithm):
    privacy = {"unit": "site", "clip_norm": 1, "noise_multiplier": 0.1, "delta": 1e-5}
    history = simulate(algorithm, aggregator={"name": "mean", "buffers": "local"}, privacy=privacy, cohort={"count": 3})
    assert np.array_equal(history.model.buffers_B, make().initial(0).buffers_B)
    personal = history.personal_models["site-2"]
    assert personal.counters_C.tolist() == [12]
    assert make(2).evaluate(personal).metrics["loss"] == history.rounds[-1].site_metrics["site-2"]["loss"]
    assert "personal_metrics_not_private" in {notice.code for notice in history.notices}


def test_ditto_keeps_to_the_time_budget_of_a_round():
    budgets = []

    def train(arrays, job):
        budgets.append(job.training.max_seconds)
        return {"w": -job.correct_gradients(arrays, {"w": np.ones(2)})["w"]}, 1

    task = foedus.ArrayTask(name="a", initial=lambda seed: {"w": np.zeros(2)}, train=train)
    foedus.simulate({"a": task}, rounds=1, training={"max_seconds": 60}, algorithm={"name": "ditto"})
    assert budgets == [30, 30]


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["fedper", "ditto"])
def test_tabular_defaults_converge_and_meet_their_target(tmp_path, algorithm):
    files = write_sites(tmp_path, make_patients(3000))
    shared, personal, private = (
        simulate_tabular(make_plan(epsilon=target, algorithm={"name": name}), files)
        for name, target in (("fedavg", None), (algorithm, None), (algorithm, 4))
    )
    assert personal.rounds[-1].metrics["mae"] < 1.05 * shared.rounds[-1].metrics["mae"]
    assert any("ε = 3.99" in notice.text for notice in private.notices)
    if algorithm == "fedper":  # only the intercept
        assert np.flatnonzero(
            personal.personal_models["site-1"].trainable_D != personal.model.trainable_D
        ).tolist() == [personal.model.layout.num_trainable - 1]


@pytest.mark.slow
def test_scenarios_compare_by_site():
    def measure(name, case, *changes):
        result = run_case(read_scenario(name, ["repeats = 1", "plan.rounds = 5", *changes], [case]), case)
        return result.figures[0], {(one.name, one.measure): one.values[0] for one in compute_site_figures(result)}

    accuracy, by_site = measure("personal-heart", "FedPer")
    assert accuracy > measure("personal-heart", "FedAvg")[0]
    assert by_site["FedPer, switzerland", "accuracy"] > by_site["FedPer, switzerland", "global/accuracy"]
    digits = ('parameters.source = "digits"', "parameters.examples = 200", "parameters.count = 4")
    shared, personal = (measure("personal-fashion", f"feature shift, {one}", *digits)[0] for one in ("FedAvg", "FedBN"))
    assert personal > shared


def test_a_shared_test_set_is_pointed_out():
    history = foedus.simulate(make(), sites=2, rounds=1, training=TRAINING, algorithm={"name": "fedper"})
    assert "personal_shared_test_set" in {notice.code for notice in history.notices}
