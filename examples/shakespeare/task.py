"""The next-character prediction task for one Shakespeare role. In ``site.toml``::

[tasks.shakespeare]
entry = "foedus.examples.shakespeare.task:task_for"
parameters = { role = "hamlet" }
layout = { dp = 2 }  # two data-parallel processes; omit for a single process
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from ...core.extras import explain_imports

with explain_imports():
    from torch import Tensor, nn
    from torch.nn.functional import cross_entropy

from ...client_sdk.tasks.torch_task import TorchTask
from ...simulations.datasets.shakespeare import PACKAGE, speaking_roles
from .model import CharacterGPT
from .text import ALPHABET, encode, load_role, split_windows

LENGTH = 64
DROPOUT = 0.1


def task_for(*, role: str, width: int = 64, depth: int = 4, dropped: float = DROPOUT) -> TorchTask:
    """Create the task for one role.

    Args:
        role: "hamlet", "iago", "rosalind" or "macbeth".
        width: The embedding width of the GPT.
        depth: The number of transformer blocks.
        dropped: The dropout probability.
    """
    return _make_task(load_role(role), width, depth, dropped)


def roles(
    *, package: str = str(PACKAGE), minimum: int = 10_000, width: int = 64, depth: int = 4, dropped: float = DROPOUT
) -> dict[str, TorchTask]:
    """Create a task for each role in all plays, for simulations. See ``speaking_roles`` and ``task_for``."""
    texts = speaking_roles(Path(package), minimum)
    return {role: _make_task(encode(text), width, depth, dropped) for role, text in texts.items()}


def _make_task(characters_C: Tensor, width: int, depth: int, dropped: float) -> TorchTask:
    training, test = split_windows(characters_C, LENGTH)
    return TorchTask(
        name="shakespeare",
        model=partial(CharacterGPT, len(ALPHABET), length=LENGTH, width=width, depth=depth, dropped=dropped),
        loss=loss,
        example_losses=example_losses,
        train_data=lambda: training,
        test_data=lambda: test,
        metrics=metrics,
        tensor_parallel={  # each rank computes its own attention heads
            "*.query": "colwise",
            "*.key": "colwise",
            "*.value": "colwise",
            "*.out": "rowwise",
            "*.up": "colwise",
            "*.down": "rowwise",
            "head": "vocabulary",
        },
    )


def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    """Return the mean cross-entropy of an (inputs, targets) batch, in nats."""
    characters_BS, targets_BS = batch
    return cross_entropy(model(characters_BS).flatten(0, 1), targets_BS.flatten())


def example_losses(model: nn.Module, batch: list[Tensor]) -> Tensor:
    """Return each sequence's mean cross-entropy, which lets DP-SGD process whole batches."""
    characters_BS, targets_BS = batch
    losses = cross_entropy(model(characters_BS).flatten(0, 1), targets_BS.flatten(), reduction="none")
    return losses.view_as(targets_BS).mean(1)


def metrics(model: nn.Module, batches: Iterable[Any]) -> Mapping[str, float]:
    """Return the bits per character on the held-out text."""
    nats, count = 0.0, 0
    for characters_BS, targets_BS in batches:
        nats += float(cross_entropy(model(characters_BS).flatten(0, 1), targets_BS.flatten(), reduction="sum"))
        count += targets_BS.numel()
    return {"bits_per_character": nats / count / math.log(2)}
