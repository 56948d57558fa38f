"""A foedus task as a Flower ``ClientApp``: with ``FoedusStrategy``, with Flower's strategies and with DP-SGD."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

pytest.importorskip("flwr", reason="make flower installs it beside")

import slope_task
import torch
from flwr.serverapp.strategy import FedProx
from foedus import ArrayTask, TorchTask, TrainingJob, current_parameters
from foedus.aggregators import rule
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.task import job_seed
from foedus.errors import ConfigError
from foedus.examples.heart.task import task_for
from foedus.models.layout import Role
from foedus.plan import AlgorithmPlan, ExamplePrivacy, LocalTraining
from foedus.simulations.flower import FoedusStrategy, arrays_of, client_app, model_of
from foedus.simulations.flower.client import require_head_last
from foedus.simulations.flower.grid import InProcessGrid
from torch import nn
from torch.utils.data import TensorDataset

SGD = LocalTraining(steps=2, batch_size=8, learning_rate=0.1)


def module() -> nn.Module:
    made = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    made[0].bias.requires_grad = False
    return made


def task_of(site: int, build: Any = module) -> TorchTask:
    generator = torch.Generator().manual_seed(site)
    data = TensorDataset(torch.randn(16, 3, generator=generator), torch.randn(16, 1, generator=generator))
    return TorchTask(
        name="line",
        model=build,
        loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
        train_data=lambda: data,
        test_data=lambda: data,
    )


def partition(context: Any) -> TorchTask:
    return task_of(context.node_config["partition-id"])


def test_a_torch_task_trains_as_at_a_site() -> None:
    first = task_of(0)
    initial = first.initial(0)
    strategy = FoedusStrategy(aggregator=rule("mean"), layout=first.layout())
    result = strategy.start(InProcessGrid(client_app(partition, training=SGD, seed=5), 2), arrays_of(initial), 1)
    got = model_of(result.arrays, first.layout())
    jobs = [
        TrainingJob(run="1", round=1, site=str(site), training=SGD, seed=job_seed(5, 1, str(site))) for site in (0, 1)
    ]
    trained = [task_of(site).train(initial, job).model for site, job in enumerate(jobs)]
    for values, expected in (
        (got.trainable_D, np.mean([model.trainable_D for model in trained], 0)),
        (got.buffers_B, np.mean([model.buffers_B for model in trained], 0)),
    ):
        np.testing.assert_allclose(values, expected, atol=1e-6)
    assert (got.counters_C, got.frozen) == (np.array([2]), initial.frozen)
    assert result.evaluate_metrics_clientapp[1]["loss"] > 0


def quiet(target: float) -> ArrayTask:
    """Goes to its target in one step, or halfway there under a proximal term of 1."""

    def train(arrays: dict[str, npt.NDArray[Any]], job: TrainingJob) -> tuple[dict[str, npt.NDArray[Any]], int]:
        return {"w": arrays["w"] + (target - arrays["w"]) / (1 + job.training.proximal_mu)}, 5

    return ArrayTask(name="quiet", initial=lambda seed: {"w": np.zeros(2)}, train=train)


def test_flowers_own_strategies_work_with_it() -> None:
    grid = InProcessGrid(client_app(quiet(4.0)), 2)
    result = FedProx(proximal_mu=1.0).start(grid, arrays_of(quiet(4.0).initial(0)), 2)
    np.testing.assert_array_equal(result.arrays["w"].numpy(), [3, 3])
    assert set(grid.errors) == {"task 'quiet' has no held-out examples here"}


def test_only_an_algorithm_without_state_runs() -> None:
    training, task = LocalTraining(steps=2, learning_rate=0.1), slope_task.make()
    app = client_app(task, training=training, algorithm=AlgorithmPlan(name="fedprox", mu=5))
    result = FedProx(proximal_mu=0.0).start(InProcessGrid(app, 2), arrays_of(task.initial(0)), 1)
    np.testing.assert_allclose(result.arrays["w"].numpy(), [0.14, 0], atol=1e-6)  # FedAvg gives 0.19
    with pytest.raises(ConfigError, match="'scaffold' keeps state"):
        client_app(task, algorithm=AlgorithmPlan(name="scaffold"))


def test_automatic_privacy_settings_need_a_resolved_plan() -> None:
    with pytest.raises(ConfigError, match="of a resolved plan"):
        client_app(private_task, privacy=ExamplePrivacy(tune="auto", target_epsilon=8.0))


def private_task(_context: Any = None) -> TorchTask:
    return task_of(0, lambda: nn.Linear(3, 1))


def test_private_training_adds_noise_withholds_metrics_and_limits_rounds() -> None:
    privacy = ExamplePrivacy(noise_multiplier=1.0, clip_norm=1.0)
    strategy = FoedusStrategy(aggregator=rule("mean"))
    grid = InProcessGrid(client_app(private_task, training=SGD, privacy=privacy, rounds=2), 2)
    initial = arrays_of(private_task().initial(0))
    results = [strategy.start(grid, initial, 1) for _ in range(2)]
    first, second = (result.arrays["weight"].numpy() for result in results)
    assert not np.array_equal(first, second)
    assert all(not metrics for result in results for metrics in result.train_metrics_clientapp.values())
    assert all(not result.evaluate_metrics_clientapp for result in results)
    grid.errors.clear()
    assert not strategy.start(grid, initial, 1).arrays
    assert "has trained 2 private rounds of run 1, the planned maximum" in grid.errors[0]


@pytest.mark.parity
def test_a_node_may_train_over_several_processes(tmp_path: Path) -> None:
    entry = TaskEntry(
        entry="foedus.examples.heart.task:task_for",
        parameters={"hospital": "cleveland"},
        layout=ParallelLayout(dp=2),
    )
    over_two = load_tasks({"heart": entry}, tmp_path)["heart"].task
    alone = task_for(hospital="cleveland")
    models = [
        FoedusStrategy(aggregator=rule("mean"), min_available_nodes=1, min_train_nodes=1, fraction_evaluate=0.0)
        .start(InProcessGrid(client_app(task, training=SGD), 1), arrays_of(alone.initial(0)), 1)
        .arrays
        for task in (over_two, alone)
    ]
    assert models[0] is not None
    for name, array in models[1].items():
        np.testing.assert_allclose(models[0][name].numpy(), array.numpy(), atol=1e-5)


def test_frozen_half_precision_passes_bit_for_bit() -> None:
    def build() -> nn.Module:
        made = nn.Linear(3, 1).to(torch.bfloat16)
        made.bias.requires_grad = False
        return made

    model = task_of(0, build).initial(3)
    assert [tensor.dtype for tensor in model.layout.of(Role.FROZEN)] == ["bfloat16"]
    back = model_of(arrays_of(model), model.layout)
    assert (back.frozen, back.trainable_D.tolist()) == (model.frozen, model.trainable_D.tolist())


@pytest.mark.parametrize("own_strategy", [True, False], ids=["foedus", "flower"])
def test_parameters_arrive_and_unusable_metrics_cost_nothing_else(own_strategy: bool) -> None:
    def task_for_node(context: Any) -> ArrayTask:
        odd = {"val/auc": 0.5 if context.node_config["partition-id"] else None, "confusion": np.eye(2)}
        return ArrayTask(
            name="toy",
            initial=lambda _: {"w": np.zeros(1, np.float32)},
            train=lambda arrays, job: ({"w": arrays["w"] + job.training.parameters["gamma"]}, 10, odd),
            evaluate=lambda _: (10, {"loss": current_parameters()["gamma"], **odd}),
        )

    app = client_app(task_for_node, training=LocalTraining(steps=1, parameters={"gamma": 2.5}))
    strategy = FoedusStrategy(aggregator=rule("mean")) if own_strategy else FedProx(proximal_mu=0.1)
    initial = ArrayTask(name="toy", initial=lambda _: {"w": np.zeros(1, np.float32)}, train=None).initial(0)
    result = strategy.start(InProcessGrid(app, 2), arrays_of(initial), 1)
    assert result.arrays["w"].numpy().tolist() == [2.5]
    expected = {"loss": 2.5, "val/auc": 0.5 if own_strategy else np.nan}
    assert dict(result.evaluate_metrics_clientapp[1]) == pytest.approx(expected, nan_ok=True)


def test_a_strategy_without_data_needs_the_head_to_be_declared_last():
    layers = {"head": nn.Linear(4, 2), "hidden": nn.Linear(3, 4)}
    layout = TorchTask(name="t", model=lambda: nn.ModuleDict(layers), loss=torch.sum, train_data=list).layout()
    require_head_last(layout, "head=2,first=0")
    with pytest.raises(ConfigError, match=r"but the head is 'head\.weight'"):
        require_head_last(layout, "head=0,first=2")
