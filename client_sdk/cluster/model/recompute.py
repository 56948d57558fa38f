"""Keeping only what goes into a block, and computing the rest again in the backward pass."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from .buffers import preserve_buffers

Context = Callable[[], AbstractContextManager[Any]]


def recompute_block(block: nn.Module, again: Callable[[], Context]) -> None:
    """Let the block's forward be computed again in training (Chen et al. 2016); its output stays the same.

    Then its buffers do not move, so that a batch counts once in running statistics, and it draws the same random
    numbers. ``again`` is called in the first forward, and gives what makes the context of each further one: one for a
    backward pass through the block, two where a schedule splits it.
    """
    block.forward = partial(_checkpointed, block, block.forward, again)


def _checkpointed(
    block: nn.Module, forward: Callable[..., Any], again: Callable[[], Context], *args: Any, **kwargs: Any
) -> Any:
    if not (block.training and torch.is_grad_enabled()):
        return forward(*args, **kwargs)

    def contexts() -> tuple[AbstractContextManager[Any], AbstractContextManager[Any]]:
        return nullcontext(), _Again(block, again())

    return checkpoint(forward, *args, use_reentrant=False, context_fn=contexts, **kwargs)


class _Again:
    """The context of every further forward: torch enters the same object each time."""

    def __init__(self, block: nn.Module, context: Context) -> None:
        self._block, self._context = block, context
        self._entered = ExitStack()

    def __enter__(self) -> None:
        self._entered.enter_context(self._context())
        self._entered.enter_context(preserve_buffers(self._block))

    def __exit__(self, *_error: object) -> None:
        self._entered.close()
