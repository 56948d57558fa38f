"""The drift algorithms with the built-in training loops, against pooled least squares."""

from __future__ import annotations

from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.errors import ConfigError
from foedus.plan import AlgorithmPlan, LocalTraining
from sklearn.linear_model import SGDRegressor

pytestmark = pytest.mark.slow


def draw(site):
    rng = np.random.default_rng(site)
    x_NI = rng.normal(size=(20 + 10 * site, 3)) * rng.uniform(0.6, 1.8, 3)
    return x_NI, x_NI @ (2 * rng.normal(size=3)) + site


def make_torch(site):
    data = torch.utils.data.TensorDataset(*(torch.tensor(array, dtype=torch.float32) for array in draw(site)))
    return foedus.TorchTask(
        name="line",
        model=lambda: torch.nn.Linear(3, 1),
        loss=lambda model, batch: (model(batch[0])[:, 0] - batch[1]).square().mean() / 2,
        train_data=lambda: data,
    )


def make_sklearn(site):
    return foedus.sklearn_task(
        name="line", estimator=SGDRegressor(penalty=None), num_features=3, data=lambda: draw(site)
    )


def measure_error(make, training, name, rounds=60):
    x_NI, y_N = map(np.concatenate, zip(*map(draw, range(3)), strict=True))
    pooled = np.linalg.lstsq(np.c_[x_NI, np.ones(len(y_N))], y_N, rcond=None)[0]
    sites = {f"s{site}": make(site) for site in range(3)}
    history = foedus.simulate(
        sites, rounds=rounds, training=training, algorithm={"name": name}, evaluation={"every": 0}
    )
    return np.abs(history.model.trainable_D - pooled).max()


@pytest.mark.parametrize(
    ("make", "training", "tolerance"),
    [
        (make_torch, {"batch_size": 64, "learning_rate": 0.05, "momentum": 0.5, "schedule": "cosine"}, 1e-3),
        (make_sklearn, {"batch_size": 64, "learning_rate": 0.0005}, 0.02),  # it steps through single examples
    ],
    ids=["torch", "sklearn"],
)
def test_pooled_least_squares(make, training, tolerance):
    training = training | {"steps": 10}
    assert measure_error(make, training, "fedavg") > 5 * tolerance
    for name in ("scaffold", "feddyn", "fedsplit"):
        assert measure_error(make, training, name) < tolerance, name


@pytest.mark.parametrize("name", ["feddyn", "fedsplit"])
def test_default_strength_is_refused_for_a_tasks_own_optimizer(name):
    task = replace(make_torch(0), optimizer=lambda module, _training: torch.optim.Adam(module.parameters()))
    with pytest.raises(ConfigError, match="own optimizer"):
        foedus.simulate({"a": task}, rounds=1, training={"epochs": 1}, algorithm={"name": name})


UNIT_GRADIENT = """
import torch
from foedus import TorchTask

task = TorchTask(
    name="unit",
    model=lambda: torch.nn.Linear(1, 1, bias=False),
    loss=lambda model, batch: model(batch[0]).mean(),
    train_data=lambda: torch.utils.data.TensorDataset(torch.ones(16, 1)),
)
"""


def test_cluster_reports_the_steps_of_a_time_budget(tmp_path):
    (tmp_path / "unit.py").write_text(UNIT_GRADIENT)
    entry = TaskEntry(entry="unit.py:task", layout=ParallelLayout(dp=2))
    task = load_tasks({"unit": entry}, tmp_path, ClusterSettings())["unit"].task
    training = LocalTraining(max_seconds=1, batch_size=8)
    job = TrainingJob(run="r", round=1, site="a", training=training, seed=0, algorithm=AlgorithmPlan(name="fednova"))
    assert train_model(task, task.initial(0), job).update_D == pytest.approx(-0.01, rel=1e-3)
