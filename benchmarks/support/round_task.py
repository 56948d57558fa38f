"""The task of ``private_rounds.py``: a feed-forward block of 530,000 parameters on sequences of 16 vectors."""

from __future__ import annotations

import foedus
import torch
from torch import nn
from torch.utils.data import TensorDataset


def build_model() -> nn.Module:
    block = nn.Linear(256, 1024), nn.ReLU(), nn.Linear(1024, 256), nn.ReLU()
    return nn.Sequential(*block, nn.Flatten(), nn.Linear(4096, 2))


def load_data(size: int) -> TensorDataset:
    inputs = torch.randn(size, 16, 256, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, (inputs[:, 0, 0] > 0).long())


def make_task(size: int) -> foedus.TorchTask:
    return foedus.TorchTask(
        name="rounds",
        model=build_model,
        loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        train_data=lambda: load_data(size),
    )
