"""The heart example with one Byzantine site in five: the attack breaks the mean but not the robust rules."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner
from foedus.aggregators.registry import aggregator_for
from foedus.cli import root
from foedus.client_sdk.task import Task, TrainingJob, job_seed
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.errors import ConfigError
from foedus.examples.heart import logistic
from foedus.examples.heart.attacker import ATTACKS, flipping
from foedus.examples.heart.attacker import task_for as attacker_for
from foedus.examples.heart.baseline import evaluate_model, heart_plan
from foedus.examples.heart.coordinated import switch_coordinator
from foedus.examples.heart.data import HOSPITALS, pool_patients, split_patients
from foedus.examples.heart.demo import build_plan, run
from foedus.examples.heart.federation import ATTACKER
from foedus.examples.heart.scaling import fit_scaling
from foedus.examples.heart.task import initial_model, task_for
from foedus.models.modelfile import Model
from foedus.plan import ExamplePrivacy, LocalTraining, Plan
from foedus.planning.rule_choice import choose_rule
from foedus.privacy.committee.limits import TRUST_MODEL
from reference_loop import run_reference

TASKS: dict[str, Task] = {hospital: task_for(hospital=hospital) for hospital in HOSPITALS}
SCALING = fit_scaling(pool_patients([split_patients(hospital, 0)[0] for hospital in HOSPITALS]))
NUM_TRAINING = sum(len(split_patients(hospital, 0)[0]) for hospital in HOSPITALS)


def trained(task: Task, received: Model | None = None, site: str = "s") -> Any:
    received = received or initial_model(SCALING, 0)
    job = TrainingJob(run="r", round=1, site=site, training=heart_plan().training, seed=job_seed(0, 1, site))
    result = task.train(received, job)
    return result, result.model.trainable_D - received.trainable_D


def cosine(a_D: Any, b_D: Any) -> float:
    return float(a_D @ b_D / np.linalg.norm(a_D) / np.linalg.norm(b_D))


def test_a_flipping_site_sends_its_honest_update_reversed_and_scaled() -> None:
    patients = split_patients("hungary", 0)
    received = logistic.logistic_task(*patients, SCALING).initial(0)
    _, honest_D = trained(logistic.task_for(hospital="hungary", part=0), received)
    _, sent_D = trained(flipping(hospital="hungary", part=0), received)
    assert honest_D.any()
    np.testing.assert_allclose(sent_D, -10 * honest_D, atol=1e-5)


@pytest.mark.sample("alie", "ipm")
@pytest.mark.parametrize("name", ATTACKS)
def test_every_attack_is_a_site_like_the_others(name: str) -> None:
    task: Task = attacker_for(attack=name)
    assert task.name == "heart"
    assert task.layout().digest == TASKS["hungary"].layout().digest
    result, update_D = trained(task)
    assert result.model.layout.digest == task.layout().digest
    assert np.isfinite(update_D).all() == (name != "non-finite")
    assert task.evaluate(result.model).num_examples == 0
    assert result.num_examples == (10**12 if name == "weight-inflation" else NUM_TRAINING)


@pytest.mark.sample("ipm")
@pytest.mark.parametrize("name", ["ipm", "sign-flip", "label-flip", "scaled-backdoor", "weight-inflation"])
def test_these_push_the_model_back(name: str) -> None:
    honest_D = np.mean([trained(task, site=site)[1] for site, task in TASKS.items()], axis=0)
    assert cosine(trained(attacker_for(attack=name))[1], honest_D) < -0.8


def test_an_unknown_attack_is_met_with_the_nearest() -> None:
    for make in (lambda: attacker_for(attack="lable-flip"), lambda: build_plan(None, "lable-flip", None)):
        with pytest.raises(ConfigError, match="no attack 'lable-flip'") as caught:
            make()
        assert caught.value.hint == "did you mean label-flip?"


def test_without_attack_or_rule_the_plan_is_the_example_s() -> None:
    assert build_plan(None, None, None) == heart_plan()
    assert build_plan(None, None, "mean") == heart_plan()
    assert build_plan(3, None, None).rounds == 3
    assert build_plan(None, None, None).protection == "masks"


def test_under_attack_five_sites_are_waited_for_and_one_may_lie() -> None:
    plan = build_plan(None, "ipm", "multi-krum")
    assert (plan.cohort.minimum, plan.aggregator.name, plan.aggregator.f) == (5, "multi-krum", 1)
    assert (plan.aggregator.weighting, plan.protection) == (None, "committee")
    assert plan.aggregator.pre == ()
    for plain in (build_plan(None, "ipm", "multi-krum", plain=True), build_plan(None, "ipm", "meamed")):
        assert (plain.protection, plain.evaluation.protection, plain.aggregator.pre) == ("none", "none", ("nnm",))
    assert build_plan(None, "ipm", "mean").aggregator == heart_plan().aggregator
    assert build_plan(None, None, "krum").aggregator.f == 0


@pytest.mark.parametrize("coordinator", ["synchronous", "asynchronous"])
@pytest.mark.parametrize(("attack", "plain"), [("ipm", False), ("ipm", True), (None, False)])
def test_robust_fits_the_demo_s_options(attack: str | None, plain: bool, coordinator: str) -> None:
    plan = choose_rule(build_plan(None, attack, "robust", plain=plain)).plan
    plan = switch_coordinator(plan, coordinator, plan.cohort.minimum)
    assert (plan.aggregator.name, plan.protection) == ("geometric-median", "none" if plain else "committee")


@pytest.mark.parametrize(
    ("name", "message"), [("bulyan", "needs 7 sites"), ("krumm", "no aggregator 'krumm'"), ("Krum", "aggregator: name")]
)
def test_a_rule_that_does_not_fit_is_refused_before_anything_starts(name: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        run(rounds=1, split=0, keep=tmp_path / "kept", json_file=None, attack="ipm", aggregator=name)
    assert not (tmp_path / "kept").exists()


def test_the_command_reads_the_environment() -> None:
    asked = CliRunner().invoke(root, ["demo", "heart"], env={"ATTACK": "imp", "AGGREGATOR": "mean"})
    assert isinstance(asked.exception, ConfigError)
    assert "'imp'" in str(asked.exception)
    asked = CliRunner().invoke(root, ["demo", "heart", "--attack", "ipm"], env={"AGGREGATOR": "krumm"})
    assert "'krumm'" in str(asked.exception)


def federated(tasks: dict[str, Task], plan: Plan) -> Model:
    """Run the reference loop with the plan's aggregation rule."""
    rule, model = aggregator_for(plan.aggregator), initial_model(SCALING, plan.seed)
    return run_reference(tasks, model, plan.training, plan.rounds, plan.seed, lambda *inputs: rule(*inputs).update_D)


@pytest.fixture(scope="module")
def honest_accuracy() -> float:
    return evaluate_model(federated(TASKS, heart_plan()), split=0).accuracy


@pytest.mark.slow
@pytest.mark.parametrize("name", ["median", "geometric-median", "centered-clipping"])
def test_other_rules_hold_as_well(name: str, honest_accuracy: float) -> None:
    tasks = {**TASKS, ATTACKER: attacker_for(attack="ipm")}
    accuracy = evaluate_model(federated(tasks, build_plan(None, "ipm", name)), split=0).accuracy
    assert accuracy >= honest_accuracy - 0.02


def demonstrated(folder: Path, *, rounds: int | None = None, **under: Any) -> dict[str, Any]:
    """What the demonstration, in processes of its own, writes down."""
    path = folder / "result.json"
    run(rounds=rounds, split=0, keep=None, json_file=path, **under)
    result: dict[str, Any] = json.loads(path.read_text())
    return result


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_multi_krum_keeps_the_honest_accuracy(tmp_path: Path, honest_accuracy: float) -> None:
    result = demonstrated(tmp_path, attack="ipm", aggregator="multi-krum")
    assert (result["attack"], result["aggregator"], result["attacker"]) == ("ipm", "multi-krum", ATTACKER)
    assert (result["protection"], result["pre"]) == ("committee", [])
    assert abs(result["accuracy"] - honest_accuracy) <= 0.02
    assert result["left_out"][ATTACKER] == list(range(1, 31))
    assert set(result["per_site"]) == set(HOSPITALS)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_robust_over_the_committee_keeps_the_accuracy_under_dp_sgd(tmp_path: Path, capsys) -> None:
    result = demonstrated(tmp_path, attack="ipm", aggregator="robust", private=True)
    assert result["aggregator"] == "agreement"
    assert (result["protection"], result["updates"][ATTACKER]) == ("committee", 10)
    assert abs(result["accuracy"] - result["privacy"]["accuracy_without"]) <= 0.03  # the DP noise is not seeded
    assert all(7.9 < epsilon <= 8 for epsilon in result["privacy"]["spent"].values())
    assert TRUST_MODEL in capsys.readouterr().err


def test_the_attacker_trains_on_data_of_other_sizes_than_its_ledger_was_charged_for() -> None:
    task, privacy = attacker_for(attack="ipm"), ExamplePrivacy(noise_multiplier=1.0)
    job = TrainingJob(run="r", round=1, site="attacker", training=LocalTraining(steps=1), seed=0, privacy=privacy)
    job = replace(job, charged_rate=task.private_terms(job).sampling_probability)
    assert train_model(task, task.initial(0), job).num_steps == 1
