"""The interface of a program, and the parts that several programs share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any

import foedus
import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.utils.data import DataLoader, default_collate

from .metrics import ACCURACY, Metric


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed PyTorch's generator, and restore its state afterwards."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        yield


@cache
def effects(inputs: int, outputs: int) -> Tensor:
    """Return the true coefficients of a data generator, with columns of unit norm."""
    return F.normalize(torch.randn(inputs, outputs, generator=torch.Generator().manual_seed(inputs + outputs)), dim=0)


def predict(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    *inputs, targets = batch
    return model(*inputs), targets


def cross_entropy(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    return F.cross_entropy(*predict(model, batch), reduction=reduction)


def binary_cross_entropy(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    return F.binary_cross_entropy_with_logits(*predict(model, batch), reduction=reduction)


def squared_error(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    return F.mse_loss(*predict(model, batch), reduction=reduction)


def pretrain(model: nn.Module, loss: Callable[..., Tensor], loader: DataLoader[Any], epochs: int) -> None:
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    with torch.enable_grad():
        for _ in range(epochs):
            for batch in loader:
                optimizer.zero_grad()
                loss(model, batch).backward()
                optimizer.step()


@dataclass(frozen=True)
class Program:
    """A model with its loss, data and quality metric.

    Attributes:
        name: The name of the program and of its task.
        model: Builds the model.
        example: Draws one example from PyTorch's global generator.
        loss: ``loss(model, batch)`` returns the mean loss.
        metric: Scores the result of ``predict``.
        predict: ``predict(model, batch)`` returns the predictions and the targets.
        collate: Merges examples into a batch.
        separable: Whether ``loss`` takes ``reduction="none"`` and nothing mixes the examples of a batch. The task then
            declares ``example_losses``, as the porting guide does.
        port: Builds the task from the training examples, if the program uses a framework's adapter.
        has_class_weights: Whether ``loss`` has constant class weights, which the task then declares public.
    """

    name: str
    model: Callable[[], nn.Module]
    example: Callable[[], Any]
    loss: Callable[..., Tensor] = cross_entropy
    metric: Metric = ACCURACY
    predict: Callable[[Any, Any], tuple[Tensor, Tensor]] = predict
    collate: Callable[[list[Any]], Any] = default_collate
    separable: bool = True
    port: Callable[..., foedus.TorchTask] | None = None
    has_class_weights: bool = False

    def draw(self, count: int, seed: int) -> list[Any]:
        with seeded(seed):
            return [self.example() for _ in range(count)]

    def example_losses(self, model: nn.Module, batch: Any) -> Tensor:
        losses = self.loss(model, batch, reduction="none")
        return losses.reshape(len(losses), -1).mean(1)

    @torch.no_grad()
    def score(self, model: nn.Module, examples: list[Any]) -> float:
        """Return the model's quality, where higher is better. A model that has diverged scores as a constant."""
        predictions, targets = self.predict(model.eval(), self.collate(examples))
        if not predictions.isfinite().all():
            return self.metric.constant(targets)
        return self.metric.score(predictions, targets)

    @torch.no_grad()
    def constant_score(self, examples: list[Any]) -> float:
        """Return the quality of the best constant prediction."""
        _, targets = self.predict(self.model().eval(), self.collate(examples))
        return self.metric.constant(targets)

    def task(self, examples: list[Any]) -> foedus.TorchTask:
        """Return the task of a site that trains on ``examples``."""
        options: dict[str, Any] = {"name": self.name, "public_class_weights": self.has_class_weights}
        if self.separable:
            options["example_losses"] = self.example_losses
        if self.port:
            return self.port(examples, **options)
        return foedus.TorchTask(
            model=self.model, loss=self.loss, train_data=lambda: examples, collate=self.collate, **options
        )
