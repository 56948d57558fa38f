"""A site of a tuned run: a linear classifier on features that lie far from the origin."""

import time
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
from foedus import PooledMetrics, TorchTask
from foedus.simulations.attacks import Informed
from torch.nn.functional import cross_entropy

ENTRY = f"{__file__}:make"
WIDTH, NUM_CLASSES = 16, 3
CENTRE = 30 * torch.linspace(-1, 2, WIDTH)


def draw_examples(seed, count):
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(NUM_CLASSES, (count,), generator=generator)
    features = torch.randn(count, WIDTH, generator=generator) + 3 * torch.eye(WIDTH)[labels]
    return CENTRE + 10 * features, labels


def score(arrays):
    """The accuracy on fresh examples. The best possible is 0.97."""
    features, labels = (values.numpy() for values in draw_examples(99, 2000))
    return np.mean((features @ arrays["weight"].T + arrays["bias"]).argmax(1) == labels)


@dataclass(frozen=True, kw_only=True)
class TuningSite(TorchTask):
    """Waits in round 2 while ``hold`` exists. A Byzantine site replaces its statistics and its noise level."""

    hold: Path
    byzantine: bool

    def train_privately(self, received, job):
        while job.round == 2 and self.hold.exists() and not job.should_stop():
            self.hold.with_name(f"held-{job.site}").touch()
            time.sleep(0.02)
        result = super().train_privately(received, job)
        if not self.byzantine:
            return result
        rng = np.random.default_rng(job.round)
        wild = {name: 1e12 * rng.standard_normal(len(values)) for name, values in result.extras.items()}
        return replace(result, extras=wild)


def make_unequal(index=0, folder="", scale=1.0, attacks=False):
    """One of four sites of 600 to 100 records, or an informed attacker."""
    data = torch.utils.data.TensorDataset(*draw_examples(index, (600, 300, 200, 100, 200)[index]))
    task = replace(make(index, folder), train_data=lambda: data)
    return Informed(task) if attacks else task


def make_large(index=0, folder="", scale=1.0):
    """One of five sites of 6,000 to 200 records."""
    data = torch.utils.data.TensorDataset(*draw_examples(index, (6000, 1500, 800, 400, 200)[index]))
    return replace(make(index, folder), train_data=lambda: data)


def make_evaluating(index=0, folder="", scale=1.0):
    """A site of ``make_unequal`` with held-out records."""
    data = torch.utils.data.TensorDataset(*draw_examples(10 + index, 150))
    return replace(
        make_unequal(index, folder),
        metrics=PooledMetrics("multiclass", num_classes=NUM_CLASSES),
        test_data=lambda: data,
    )


def make(index=0, folder="", scale=1.0, byzantine=False):
    data = torch.utils.data.TensorDataset(*draw_examples(index, 150 + 20 * index))
    return TuningSite(
        name="toy",
        model=lambda: torch.nn.Linear(WIDTH, NUM_CLASSES),
        loss=lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
        example_losses=lambda model, batch: cross_entropy(model(batch[0]), batch[1], reduction="none"),
        train_data=lambda: data,
        hold=Path(folder) / "hold-round-2",
        byzantine=byzantine,
    )
