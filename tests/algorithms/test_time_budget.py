"""``training.max_seconds`` as the only limit on local training."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus import ArrayTask, TorchTask
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.core.clock import ManualClock
from foedus.errors import ConfigError
from foedus.plan import AlgorithmPlan, LocalTraining, Plan
from opt_outs import PLAIN
from torch.utils.data import DataLoader, TensorDataset

DATA = TensorDataset(torch.arange(100.0)[:, None] / 100)


def make_job(**training):
    """Return a job on a machine that needs one second per step."""
    clock, done = ManualClock(), [0]

    def report(steps):
        clock.advance(steps - done[0])
        done[0] = steps

    settings = LocalTraining(batch_size=10, **training)
    return TrainingJob(run="r", round=3, site="s", training=settings, seed=0, clock=clock, report=report)


def make_torch_task(data):
    return TorchTask(
        name="toy",
        model=lambda: torch.nn.Linear(1, 1, bias=False),
        loss=lambda model, batch: model.weight.sum(),  # the gradient is 1
        train_data=lambda: data,
    )


@pytest.mark.parametrize("data", [DATA, DataLoader(DATA, batch_size=10, shuffle=True)], ids=["dataset", "loader"])
def test_torch_task_trains_for_several_epochs_until_the_budget_ends(data):
    task = make_torch_task(data)
    result = train_model(task, task.initial(0), make_job(max_seconds=25))
    assert (result.num_steps, result.num_examples) == (25, 100)


@pytest.mark.parametrize(
    "training",
    [
        {},
        {"momentum": 0.9, "proximal_mu": 2.0},
        {"steps": 40, "schedule": "cosine", "warmup_steps": 3, "momentum": 0.5},
    ],
)
def test_fednova_normalises_a_truncated_round_to_one_unit_step(training):
    task, job = make_torch_task(DATA), make_job(max_seconds=25, **training)
    result = train_model(task, task.initial(0), replace(job, algorithm=AlgorithmPlan(name="fednova")))
    assert result.update_D == pytest.approx(-job.training.learning_rate, rel=1e-4)


def test_custom_loop_that_never_asks_fails_instead_of_running_for_ever():
    def train(arrays, job):
        for step in range(job.training.steps):
            job.report(step + 1)

    task = ArrayTask(name="toy", initial=lambda seed: {"w": np.zeros(1)}, train=train)
    with pytest.raises(ConfigError, match="still training"):
        train_model(task, task.initial(0), make_job(max_seconds=5))


def test_budget_survives_serialisation():
    training = LocalTraining(max_seconds=30)
    assert LocalTraining.model_validate_json(training.model_dump_json()) == training


@pytest.mark.parametrize(
    ("training", "keys", "reason"),
    [
        ({"schedule": "cosine"}, {}, "known length"),
        ({}, {"privacy": {"unit": "example", "clip_norm": 1, "target_epsilon": 3}}, "charged in advance"),
    ],
)
def test_settings_that_need_a_step_limit(training, keys, reason):
    with pytest.raises(ValueError, match=reason):
        Plan(name="p", task="toy", rounds=1, training={"max_seconds": 30} | training, **PLAIN | keys)
