"""A PyTorch script that classifies the rows of a CSV file, whose last column is the label.

Only ``task`` is added, and the rows are split with ``foedus.split_records``.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

import foedus
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset, TensorDataset


def build_model() -> nn.Module:
    return nn.Sequential(nn.LayerNorm(64), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def compute_loss(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
    return cross_entropy(model(batch[0]), batch[1])


def split_rows(path: str) -> list[Subset[tuple[Tensor, ...]]]:
    rows = torch.from_numpy(np.loadtxt(path, delimiter=",", dtype=np.float32))
    return foedus.split_records(TensorDataset(rows[:, :-1], rows[:, -1].long()), [0.8, 0.2])


def task(data: str) -> foedus.TorchTask:
    return foedus.TorchTask(
        name="digits",
        model=build_model,
        loss=compute_loss,
        train_data=lambda: split_rows(data)[0],
        test_data=lambda: split_rows(data)[1],
        person=False,  # ε protects a row
        metrics=foedus.PooledMetrics("multiclass", 10),
    )


if __name__ == "__main__":
    model = build_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    loader = DataLoader(split_rows(sys.argv[1])[0], batch_size=32, shuffle=True)
    for _ in range(10):
        for batch in loader:
            optimizer.zero_grad()
            torch.autograd.backward(compute_loss(model, batch))
            optimizer.step()
