"""A regression task that every ordinary setting can train, for sweeps that really run."""

import foedus
import torch
from torch import nn
from torch.utils.data import TensorDataset


def make_task(num_examples=360):
    inputs = torch.randn(num_examples + 45, 3, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
    return foedus.TorchTask(
        name="sweep",
        model=lambda: nn.Sequential(nn.Linear(3, 8), nn.Linear(8, 1)),
        loss=lambda model, batch: nn.functional.mse_loss(model(batch[0]), batch[1]),
        train_data=lambda: TensorDataset(*data[:num_examples]),
        test_data=lambda: TensorDataset(*data[num_examples:]),
    )
