"""A small convolutional task with BatchNorm and dropout on both sides of its cuts, for split learning."""

import os
import signal
from pathlib import Path

import torch
from foedus import TorchTask
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

PLAIN, U_SHAPED = {"cut": "4"}, {"cut": "4", "head": "12"}
ENTRY = f"{__file__}:make_task"


def build_model():
    return nn.Sequential(
        *(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.Dropout(0.2)),
        *(nn.Conv2d(4, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.Flatten(), nn.Dropout(0.3)),
        *(nn.Linear(96, 16), nn.Tanh(), nn.Dropout(0.1)),
        nn.Linear(16, 3),
    )


def make_data(part, count):
    generator = torch.Generator().manual_seed(part)
    labels = torch.randint(3, (count,), generator=generator)
    return TensorDataset(torch.randn(count, 1, 8, 8, generator=generator) + 0.4 * labels.view(-1, 1, 1, 1), labels)


def compute_loss(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def measure_accuracy(model, batches):
    return {"accuracy": torch.cat([model(x).argmax(1) == y for x, y in batches]).float().mean().item()}


def make_task(part=0, trap=None, **options):
    """Return a site's task. In a training step, a file ``trap`` that holds "N PID" kills PID at the Nth step.

    A third number replaces SIGKILL.
    """

    def loss(model, batch):
        if trap and torch.is_grad_enabled() and Path(trap).exists():
            left, pid, *number = map(int, Path(trap).read_text().split())
            if left > 1:
                Path(trap).write_text(" ".join(map(str, (left - 1, pid, *number))))
            else:
                Path(trap).unlink()
                os.kill(pid or os.getpid(), *number or [signal.SIGKILL])
        return compute_loss(model, batch)

    fields = {
        "name": "split",
        "model": build_model,
        "loss": loss,
        "train_data": lambda: make_data(part, 40 + 12 * part),
        "test_data": lambda: make_data(100 + part, 20),
        "metrics": measure_accuracy,
    }
    return TorchTask(**fields | options)
