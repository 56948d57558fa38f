"""The tasks of ``wide_area.py``."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from foedus import ArrayTask

RECORDS = (600, 300, 200, 100, 200)
NUM_CLASSES, NUM_FEATURES, MAX_HEAD_VALUES = 10, 32, 100_000


def make_transfer(num_values: int, number: int = 0) -> ArrayTask:
    """Return a task that only adds a normally distributed update to ten tensors."""

    def train(arrays: Any, job: Any) -> tuple[Any, int]:
        generator = np.random.default_rng([job.round, number])
        for values in arrays.values():
            values += 0.01 * generator.standard_normal(values.size, np.float32)
        return arrays, RECORDS[number % len(RECORDS)]

    def initial(_seed: int) -> dict[str, Any]:
        return {f"w{index}": np.zeros(num_values // 10, np.float32) for index in range(10)}

    return ArrayTask(name="toy", initial=initial, train=train)


def make_classifier(num_values: int, number: int = 0) -> Any:
    """Return a task that trains a head on synthetic features or, if it is large, also a layer after a frozen one."""
    import torch
    from foedus import TorchTask
    from torch import nn

    is_head, hidden = num_values <= MAX_HEAD_VALUES, math.isqrt(num_values)
    width = num_values // NUM_CLASSES if is_head else NUM_FEATURES
    generator = torch.Generator().manual_seed(number)
    labels = torch.randint(NUM_CLASSES, (RECORDS[number % len(RECORDS)],), generator=generator)
    features = torch.randn(len(labels), width, generator=generator) + 3 * torch.eye(NUM_CLASSES, width)[labels]

    def build() -> nn.Module:
        if is_head:
            return nn.Linear(width, NUM_CLASSES)
        frozen = nn.Linear(width, hidden).requires_grad_(False)
        return nn.Sequential(frozen, nn.ReLU(), nn.Linear(hidden, hidden), nn.ReLU(), nn.Linear(hidden, NUM_CLASSES))

    return TorchTask(
        name="toy",
        model=build,
        loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        example_losses=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none"),
        train_data=lambda: torch.utils.data.TensorDataset(features, labels),
    )
