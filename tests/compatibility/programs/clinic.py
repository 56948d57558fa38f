"""The data and the task of the programs. It uses only what release 0.1.0 has."""

import foedus
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset


def draw(size=400, seed=0, threshold=0.0):
    values = torch.randn(size, 6, generator=torch.Generator().manual_seed(seed))
    return values, (values.sum(1) > threshold).long()


def log_losses(model, batch):
    return cross_entropy(model(batch[0]), batch[1], reduction="none")


def task(name="risk", seed=0, rows=None, losses=log_losses, **options):
    defaults = {"train_data": lambda: TensorDataset(*(rows or draw(seed=seed))), "example_losses": losses}
    return foedus.TorchTask(
        name=name,
        model=lambda: torch.nn.Linear(6, 2),
        loss=lambda model, batch: losses(model, batch).mean(),
        **defaults | options,
    )


def predict(model, values):
    arrays = model.arrays()
    return (values @ torch.tensor(arrays["weight"]).T + torch.tensor(arrays["bias"])).argmax(1)


def accuracy(model):
    values, labels = draw(2000, seed=99)
    return float((predict(model, values) == labels).float().mean())
