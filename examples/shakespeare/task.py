"""What a role's site trains. In its configuration::

[tasks.shakespeare]
entry = "foedus.examples.shakespeare.task:task_for"
parameters = { role = "hamlet" }
layout = { dp = 2 }  # over two processes; leave it out for one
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
    """The next character of one role, by a GPT of this width and depth.

    Raises:
        ConfigError: there is no such role.
    """
    return _task(load_role(role), width, depth, dropped)


def roles(
    *, package: str = str(PACKAGE), minimum: int = 10_000, width: int = 64, depth: int = 4, dropped: float = DROPOUT
) -> dict[str, TorchTask]:
    """The same for every role of every play that says so much, to simulate with; see ``speaking_roles``."""
    said = speaking_roles(Path(package), minimum)
    return {role: _task(encode(text), width, depth, dropped) for role, text in said.items()}


def _task(characters_C: Tensor, width: int, depth: int, dropped: float) -> TorchTask:
    training, test = split_windows(characters_C, LENGTH)
    return TorchTask(
        name="shakespeare",
        model=partial(CharacterGPT, len(ALPHABET), length=LENGTH, width=width, depth=depth, dropped=dropped),
        loss=loss,
        example_losses=example_losses,
        train_data=lambda: training,
        test_data=lambda: test,
        metrics=metrics,
    )


def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    """Mean cross-entropy of a batch of (characters, those that follow), in nats."""
    characters_BS, following_BS = batch
    return cross_entropy(model(characters_BS).flatten(0, 1), following_BS.flatten())


def example_losses(model: nn.Module, batch: list[Tensor]) -> Tensor:
    """Return each sequence's mean cross-entropy, which lets DP-SGD process whole batches."""
    characters_BS, following_BS = batch
    losses = cross_entropy(model(characters_BS).flatten(0, 1), following_BS.flatten(), reduction="none")
    return losses.view_as(following_BS).mean(1)


def metrics(model: nn.Module, batches: Iterable[Any]) -> Mapping[str, float]:
    """Bits per character of what was kept for testing."""
    nats, count = 0.0, 0
    for characters_BS, following_BS in batches:
        nats += float(cross_entropy(model(characters_BS).flatten(0, 1), following_BS.flatten(), reduction="sum"))
        count += following_BS.numel()
    return {"bits_per_character": nats / count / math.log(2)}
