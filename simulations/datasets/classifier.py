"""An MLP image classification task on a whole dataset, for scenarios to partition among sites."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

from ...core.extras import explain_imports

with explain_imports():
    import torch
    from torch import nn
    from torch.nn.functional import cross_entropy
    from torch.utils.data import TensorDataset

from ...client_sdk.tasks.torch_task import TorchTask
from .images import CLASSES, LabelledImages, load_images


def classifier(*, source: str, hidden: Sequence[int] = (200, 200)) -> TorchTask:
    """Create a task that trains a ReLU MLP, by default the "2NN" of McMahan et al. 2017 (199,210 weights).

    Args:
        source: "mnist", "fashion-mnist", "digits" or a folder of IDX files. See ``load_images``.
        hidden: The width of each hidden layer.

    Raises:
        ConfigError: The dataset is not installed.
    """
    data = load_images(source)
    widths = [data.train.pixels_NP.shape[1], *hidden]

    def model() -> nn.Module:
        layers = [part for pair in pairwise(widths) for part in (nn.Linear(*pair), nn.ReLU())]
        return nn.Sequential(*layers, nn.Linear(widths[-1], CLASSES))

    train, test = _to_dataset(data.train), _to_dataset(data.test)
    return TorchTask(
        name="images",
        model=model,
        loss=lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
        example_losses=lambda model, batch: cross_entropy(model(batch[0]), batch[1], reduction="none"),
        train_data=lambda: train,
        test_data=lambda: test,
        metrics=_accuracy,
        evaluation_batch_size=1000,
    )


def _to_dataset(images: LabelledImages) -> TensorDataset:
    return TensorDataset(torch.from_numpy(images.pixels_NP), torch.from_numpy(images.labels_N))


def _accuracy(model: nn.Module, batches: Iterable[Any]) -> dict[str, float]:
    correct = [(model(pixels).argmax(1) == labels).float() for pixels, labels in batches]
    return {"accuracy": float(torch.cat(correct).mean())}
