"""Models and losses with code between their layers, which a pipeline must either reproduce or refuse."""

from dataclasses import replace

import numpy as np
import torch
import torch.nn.functional as F  # noqa: N812
from cluster_cases import trained_task
from cluster_models import DIM, SEQUENCE, VOCABULARY, task, token_loss
from torch import nn


class Glued(nn.Module):
    """Residuals, positions, a mask, dropout and a tied head that exist only in ``forward``."""

    smoothing = 0.1

    def __init__(self):
        super().__init__()
        self.positions = nn.Parameter(torch.randn(SEQUENCE, DIM))
        self.unused = nn.Parameter(torch.ones(3))
        self.register_buffer("gain", torch.rand(DIM))
        self.embed = nn.Embedding(VOCABULARY, DIM)
        self.layers = nn.ModuleList(nn.Sequential(nn.Linear(DIM, DIM), nn.Tanh(), nn.Dropout(0.1)) for _ in range(4))
        self.norm = nn.LayerNorm(DIM)

    def forward(self, tokens):
        x = F.dropout(self.embed(tokens) + self.positions[: tokens.shape[1]], 0.1, self.training)
        mask = (tokens % 5 > 0).to(x.dtype)[..., None]
        head = self.embed.weight.view(-1).view(VOCABULARY, DIM)
        return F.linear(self.norm(self.run_layers(x, mask)), head) * 0.1

    def run_layers(self, x, mask):
        for layer in self.layers:
            x = x + layer(x) * mask * self.gain
        return x


class LongSkip(Glued):
    """The embeddings bypass all layers."""

    def run_layers(self, x, mask):
        return x + super().run_layers(x, mask)


class HostValue(Glued):
    """A number that Python takes from the embeddings scales the result."""

    def run_layers(self, x, mask):
        scale = x.detach().abs().max().item()
        return super().run_layers(x, mask) * scale


class Branching(Glued):
    """The embeddings decide on the scale of the result. The trial batch and NaN take the same branch."""

    def run_layers(self, x, mask):
        scale = 2.0 if x.max() > 100 else 1.0
        return super().run_layers(x, mask) * scale


class Counting(Glued):
    """A buffer outside the layers changes in every pass."""

    def run_layers(self, x, mask):
        self.gain.mul_(0.9)
        return super().run_layers(x, mask)


def demanding_loss(model, batch):
    """Uses the model's attributes and weights, changes its batch, and draws from NumPy."""
    inputs, targets = batch
    inputs += 1
    inputs %= VOCABULARY
    inputs[:, np.random.randint(SEQUENCE)] = 0
    smoothing = model.smoothing if model.training else 0.0
    loss = F.cross_entropy(model(inputs).flatten(0, 1), targets.flatten(), label_smoothing=smoothing)
    return loss + 0.01 * model.positions.square().sum()


def twice(model, batch):
    return token_loss(model, batch) + token_loss(model, batch)


TASKS = {
    "glued": (Glued, token_loss),
    "demanding loss": (Glued, demanding_loss),
    "long skip": (LongSkip, token_loss),
    "host value": (HostValue, token_loss),
    "branching": (Branching, token_loss),
    "counting": (Counting, token_loss),
    "two calls": (Glued, twice),
}


def glued_task(name):
    kind, loss = TASKS[name]
    return replace(task("transformer"), model=lambda: kind().double(), loss=loss)


def train_glued(names, cases):
    """Per-rank function: train each named task in each case."""
    return [trained_task(glued_task(name), case) for case in cases for name in names]
