"""A task with a padding row in the second half of its vocabulary, and spectral normalization."""

import torch
from foedus import TorchTask
from torch import nn

PAD = 6


def build():
    hidden = nn.utils.spectral_norm(nn.Linear(12, 4))
    head = nn.utils.parametrizations.spectral_norm(nn.Linear(4, 3))
    return nn.Sequential(nn.Embedding(8, 4, padding_idx=PAD), nn.Flatten(), hidden, head)


def task():
    data = torch.utils.data.TensorDataset(torch.arange(18).view(6, 3) % 8, torch.arange(6) % 3)
    return TorchTask(
        name="padded",
        model=build,
        loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        train_data=lambda: data,
        test_data=lambda: data,
        tensor_parallel={"0": "vocabulary"},
    )
