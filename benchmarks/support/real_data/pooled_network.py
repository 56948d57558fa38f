"""The user's network without federation or DP."""

from __future__ import annotations

import numpy as np
import pandas as pd
import torch
from torch.utils.data import DataLoader

from ..pooled import train_pooled
from .federated import build_network, compute_losses, convert_outputs, make_dataset
from .tasks import Task

POOLED_RATES = (0.001, 0.01)


def predict_pooled_network(task: Task, train: pd.DataFrame, new: pd.DataFrame) -> np.ndarray:
    """Train the same network on the pooled, standardised records. The held-out rows select the rate and epoch."""
    data, validation = (make_dataset(task, rows, train) for rows in (train, task.select("held-out")))
    torch.manual_seed(0)
    model = train_pooled(
        lambda: build_network(task.kind, data.tensors[0].shape[1], "exact"),
        lambda model, batch: compute_losses(task.kind, model, batch).mean(),
        DataLoader(data, 32, shuffle=True),
        validation.tensors,
        POOLED_RATES,
    )
    with torch.no_grad():
        return convert_outputs(task.kind, model(torch.tensor(task.encode(new, train))).double()).numpy()
