"""Vectorised training of many sites matches training each site separately."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.task import TrainingJob
from foedus.plan import ExamplePrivacy, LocalTraining
from foedus.simulations.inprocess.vectorised import train_vectorised
from foedus.simulations.virtual.fleet import Fleet
from torch import nn
from torch.utils.data import Dataset, TensorDataset

SIZES = (9, 12, 10, 12, 5, 6, 7, 1, 0)  # the last has nothing to do; no other takes as few steps as the one before


class Network(nn.Module):
    """Has a frozen layer, and a weight that no loss reaches."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 1))
        self.layers[0].bias.requires_grad_(False)
        self.scale = nn.Parameter(torch.ones(()))
        self.unused = nn.Parameter(torch.ones(2))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """One number for each example."""
        return self.scale * self.layers(x).squeeze(-1)


def squares(model: Any, batch: Any) -> torch.Tensor:
    """The mean squared error."""
    return (model(batch[0]) - batch[1]).square().mean()


def site(num_examples: int) -> foedus.TorchTask:
    """A site with some examples of its own."""
    draw = torch.Generator().manual_seed(num_examples)
    data = TensorDataset(torch.randn(num_examples, 3, generator=draw), torch.randn(num_examples, generator=draw))
    return foedus.TorchTask(name="squares", model=Network, loss=squares, train_data=lambda: data)


@pytest.mark.parity
@pytest.mark.parametrize(
    "training",
    [
        {"learning_rate": 0.3},
        {"momentum": 0.9, "weight_decay": 0.1},
        {"optimizer": "adam", "weight_decay": 0.1},
        {"optimizer": "adamw", "weight_decay": 0.1},
        {"proximal_mu": 2.0, "weight_decay": 0.1},
        {"max_gradient_norm": 0.5, "proximal_mu": 0.5},
        {"schedule": "cosine", "warmup_steps": 2},
        {"schedule": "linear", "epochs": None, "steps": 7},
    ],
    ids=str,
)
def test_sites_come_to_the_same_together_and_alone(training: dict[str, Any]) -> None:
    plan = LocalTraining.model_validate({"epochs": 2, "batch_size": 4, "learning_rate": 0.1, **training})
    tasks = {f"site-{number}": site(size) for number, size in enumerate(SIZES)}
    initial = site(1).initial(0)
    models = {
        name: replace(initial, trainable_D=initial.trainable_D * np.float32(1 + number / 10))
        for number, name in enumerate(tasks)
    }
    jobs = {
        name: TrainingJob(run="", round=1, site=name, training=plan, seed=number) for number, name in enumerate(tasks)
    }
    together = train_vectorised(tasks, models, jobs)
    assert len(together) == (7 if plan.schedule == "cosine" else 8)
    for name, result in together.items():
        alone = tasks[name].train(models[name], jobs[name])
        np.testing.assert_allclose(result.model.trainable_D, alone.model.trainable_D, rtol=0, atol=1e-5)
        assert result.metrics == pytest.approx(alone.metrics, abs=1e-5)
        assert (result.num_examples, result.num_steps) == (alone.num_examples, alone.num_steps)


@pytest.mark.parametrize("options", [{}, {"coordinator": "gossip", "gossip": {"topology": "ring"}}], ids=str)
def test_a_run_is_vectorised_if_one_asks_for_it(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    def trained(*, vectorised: bool) -> Any:
        return foedus.simulate(
            site(40), sites=6, rounds=3, training={"epochs": 1}, vectorised=vectorised, **options
        ).model.trainable_D

    alone = trained(vectorised=False)
    monkeypatch.setattr(foedus.TorchTask, "train", None)  # nobody is trained one by one
    together = trained(vectorised=True)
    assert np.array_equal(together, trained(vectorised=True))
    np.testing.assert_allclose(together, alone, rtol=0, atol=1e-5)


class Blurred(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """Examples that are seen anew each time."""

    def __len__(self) -> int:
        return 12

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.full((3,), float(index)) + torch.rand(3), torch.ones(())


def by_hand(module: nn.Module, data: Any, job: TrainingJob) -> tuple[int, dict[str, float]]:
    """A training function of one's own."""
    with torch.no_grad():
        next(module.parameters()).add_(job.round)
    return len(data), {}


def branching(model: Any, batch: Any) -> torch.Tensor:
    """A loss that looks at its value."""
    value = squares(model, batch)
    return value if value < 1 else value.sqrt()


class Moved(Network):
    """Has a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("offset", torch.ones(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """As Network, of other examples."""
        return super().forward(x + self.offset)


@pytest.mark.parametrize(
    ("changes", "job"),
    [
        ({"model": lambda: nn.Sequential(nn.Linear(3, 1), nn.Dropout(), nn.Flatten(0))}, {}),
        ({"model": lambda: nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1), nn.Flatten(0))}, {}),
        ({"model": Moved}, {}),
        ({"model": lambda: Network().half(), "loss": lambda model, batch: model.unused.sum() + 0 * batch[1].sum()}, {}),
        ({"loss": branching}, {}),
        ({"train_data": Blurred}, {}),
        ({"train_function": by_hand}, {}),
        ({}, {"training": LocalTraining(epochs=1, max_seconds=1e6)}),
        ({}, {"privacy": ExamplePrivacy(clip_norm=1.0, noise_multiplier=1.0)}),
    ],
    ids=["dropout", "BatchNorm", "buffer", "halves", "branches", "random data", "own function", "time", "privacy"],
)
def test_what_cannot_be_vectorised_is_left(changes: dict[str, Any], job: dict[str, Any]) -> None:
    def left(task: foedus.TorchTask, **job: Any) -> bool:
        jobs = {
            name: TrainingJob(**{"training": LocalTraining(epochs=1), **job}, run="", round=1, site=name, seed=0)
            for name in "abc"
        }
        return not train_vectorised(dict.fromkeys("abc", task), dict.fromkeys("abc", task.initial(0)), jobs)

    assert left(replace(site(12), **changes), **job)
    assert not left(site(12))


@pytest.mark.parametrize("options", [{"task": replace(site(12), train_function=by_hand)}, {"fleet": Fleet()}])
def test_sites_that_are_left_are_trained_one_by_one(options: dict[str, Any]) -> None:
    options = {"task": site(12), "sites": 3, "rounds": 2, "training": {"epochs": 1}} | options
    asked, not_asked = (foedus.simulate(**options, vectorised=vectorised) for vectorised in (True, False))
    assert np.array_equal(asked.model.trainable_D, not_asked.model.trainable_D)


def test_a_site_that_diverges_is_told_of_as_ever() -> None:
    wild = LocalTraining(epochs=9, batch_size=1, learning_rate=1e20)
    with pytest.raises(foedus.FoedusError, match="the training loss is"):
        foedus.simulate(site(12), sites=3, rounds=1, training=wild, vectorised=True)
