"""``mode_site`` with a deep network of 1.1 million values, which freezes nothing. Its random features suit the task."""

from dataclasses import replace

import mode_site
import numpy as np
import torch
from torch import nn

ENTRY = f"{__file__}:make"
WIDTH = 336


class Network(nn.Module):
    def __init__(self, depth=11, width=WIDTH, head_inputs=WIDTH):
        super().__init__()
        self.stem = nn.Linear(10, width)
        self.blocks = nn.ModuleList(nn.Linear(width, width) for _ in range(depth - 1))
        self.head = nn.Linear(head_inputs, 10)

    def embed(self, x):
        x = self.stem(x)
        for block in self.blocks:
            x = x + 0.1 * block(x).tanh()
        return x[:, : self.head.in_features]

    def forward(self, x):
        return self.head(self.embed(x))


class Headless(Network):
    def forward(self, x):
        return super().forward(x) + self.embed(x) @ self.stem.weight


def draw(size, seed):
    rng = np.random.default_rng(seed)
    labels = rng.integers(10, size=size)
    return (4 * np.eye(10)[labels] + rng.standard_normal((size, 10))).astype(np.float32), labels


def write_records(prefix, size, seed):
    for part, (features, labels) in (("train", draw(size, seed)), ("held", draw(100, seed + 100))):
        np.savez(f"{prefix}-{part}.npz", features=features, labels=labels)
    return str(prefix)


def make(prefix="", *, has_head=True):
    return replace(mode_site.make(10, prefix), model=Network if has_head else Headless)


def score(model):
    features, labels = map(torch.tensor, draw(1000, 999))
    with torch.no_grad():
        return float((make().load_module(model)(features).argmax(1) == labels).float().mean())
