"""The quickstart's network, at a site whose records are in a file that ``mode_matrix`` has written."""

import numpy as np
import torch
from foedus import PooledMetrics, TorchTask
from foedus.client_sdk.losses import ClassificationLoss
from torch import nn

ENTRY = f"{__file__}:make"


def build(width):
    return nn.Sequential(nn.Linear(width, 32), nn.ReLU(), nn.Linear(32, 10))


def load(path):
    with np.load(path) as file:
        return torch.utils.data.TensorDataset(torch.tensor(file["features"]), torch.tensor(file["labels"]))


def make(width, prefix=""):
    loss = ClassificationLoss()
    return TorchTask(
        name="toy",
        model=lambda: build(width),
        loss=loss,
        example_losses=loss.per_example,
        metrics=PooledMetrics("multiclass", 10),
        train_data=lambda: load(f"{prefix}-train.npz"),
        test_data=lambda: load(f"{prefix}-held.npz"),
    )
