"""Uploads in units of the noise, under ``privacy.tune = "auto"`` with a robust rule."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus import TorchTask
from foedus.algorithms.interface import ServerRound
from foedus.algorithms.registry import algorithm_for
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.plan import Plan
from foedus.planning.assignments import plan_assignment
from foedus.planning.noise_step import find_noise_step, find_upload_noise, fits_public_ranges
from foedus.planning.resolver import resolve
from foedus.protos.messages import Phase, Work
from opt_outs import PLAIN

VALUES = PLAIN | {"name": "t", "task": "t", "rounds": 6, "privacy": {"tune": "auto", "target_epsilon": 8}}
SETTINGS = np.r_[0.3, 5.0, 2.0, 0.1, np.full(4, 7.0)].astype(np.float32)  # two clip norms and steps, and a centre


def make_plan(name="robust", aggregator=(), **keys):
    return Plan.model_validate(VALUES | {"aggregator": {"name": name, "f": 1, **dict(aggregator)}} | keys)


def train_round(plan, num_records, round=4):
    task = TorchTask(
        name="t",
        model=lambda: torch.nn.Linear(4, 1000),
        loss=lambda model, batch: 1e-9 * model(batch[0]).mean(),
        example_losses=lambda model, batch: 1e-9 * model(batch[0]).mean(1),
        train_data=lambda: torch.utils.data.TensorDataset(torch.randn(num_records, 4)),
    )
    job = TrainingJob(run="r", round=round, rounds=6, site="s", training=plan.training, seed=0, privacy=plan.privacy)
    received = task.initial(0)
    job = replace(job, algorithm=plan.algorithm, broadcast={"settings": SETTINGS})
    return received, train_model(task, received, job)


@pytest.mark.parametrize("round", [1, 4])
def test_the_noise_levels_do_not_show_the_exact_size(round):
    plan = resolve(make_plan(), 5).plan
    small, neighbour, large = (train_round(plan, size, round)[1].extras["noise"] for size in (200, 201, 400))
    assert small.tolist() == neighbour.tolist()
    np.testing.assert_allclose(large, small / 2, rtol=1e-6)


@pytest.mark.parametrize(("rule", "num_records"), [("robust", 20), ("robust", 200), ("krum", 20)])
def test_noise_is_the_same_in_every_coordinate_at_every_site_and_the_server_undoes_the_units(rule, num_records):
    plan = resolve(make_plan(rule, training={"schedule": "constant"}), 5).plan
    received, result = train_round(plan, num_records)
    unit = result.extras["noise"][1] if rule == "krum" else 1
    for tensor in np.split(result.update_D, [4000]):  # the five rounds' noise adds up to a variance of 1
        assert tensor.std() == pytest.approx(unit * 5**-0.5, rel=0.13)

    forged = result.extras | {"noise": np.array([1e6, 1e6])}
    round = ServerRound(
        number=4,
        received_D=received.trainable_D,
        update_D=result.update_D,
        extras=forged,
        sites=("s",),
        total_weight=1,
        max_weight=1,
        clipped=False,
        training=plan.training,
        notify=print,
        layout=received.layout,
    )
    state = {"settings": SETTINGS, "noise": result.extras["noise"][1:]}
    change, _ = algorithm_for(plan.algorithm).update(state, round)
    trained_D = result.model.trainable_D - received.trainable_D
    factor = np.linalg.norm(change) / np.linalg.norm(trained_D)  # the server knows only the rounded noise level
    assert factor == pytest.approx(1, rel=0.045)
    np.testing.assert_allclose(change, factor * trained_D, atol=1e-3)


@pytest.mark.parametrize("protection", ["none", "auto"])
@pytest.mark.parametrize("name", ["robust", "krum", "multi-krum", "bulyan", "trimmed-mean"])
def test_a_robust_rule_gets_units_unless_the_plan_states_its_algorithm(name, protection):
    plan = make_plan(name, protection=protection)
    units = "noise" if name in ("robust", "trimmed-mean") else "clip-norm"
    assert resolve(plan, 9).plan.algorithm.options["units"] == units
    stated = resolve(make_plan(name, protection=protection, algorithm="auto-tune"), 9)
    assert "units" not in stated.plan.algorithm.options
    assert any(one.code == "rule_on_weights" and "without [algorithm]" in one.text for one in stated.notices)


@pytest.mark.parametrize(
    "keys", [{"aggregator": {"clip_norm": 2}}, {"aggregator": {"reject_norm": 2}}, {"secure": {"clip_norm": 2}}]
)
def test_a_bound_on_the_norm_still_refers_to_the_weights(keys):
    spec = resolve(make_plan(**keys), 5)
    assert "units" not in spec.plan.algorithm.options
    assert "rule_on_weights" in [one.code for one in spec.notices]


def assign(plan, round=2):
    return plan_assignment(plan, Work("r", round, Phase.TRAIN))


@pytest.mark.parametrize(("round", "num_records"), [(3, 20), (6, 20), (6, 1500)])
def test_the_committees_step_follows_the_real_noise(round, num_records):
    plan = resolve(make_plan(protection="auto"), 5).plan
    result, assignment = train_round(plan, num_records, round)[1], assign(plan, round)
    noise = result.update_D.std()
    assert 0.95 < noise / find_upload_noise(assignment) < 1.3
    assert 0.01 < 2.0 ** find_noise_step(assignment) / 12**0.5 / noise < 0.04
    assert fits_public_ranges(assignment, {"noise": result.extras["noise"][1:]})


def test_the_committee_finds_ranges_unless_the_noise_gives_a_scale():
    for plan in (make_plan("krum"), make_plan(training={"warmup_steps": 2})):
        assert find_noise_step(assign(resolve(plan, 5).plan)) is None
    assignment = assign(resolve(make_plan(), 5).plan)
    assert not any(fits_public_ranges(assignment, state) for state in ({}, {"noise": [1e-5]}, {"noise": [50.0]}))
