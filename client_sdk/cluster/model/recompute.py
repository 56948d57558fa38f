"""Activation checkpointing (Chen et al. 2016)."""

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
    """Apply activation checkpointing to a block in place.

    Recomputation uses the same random numbers and preserves buffers, so a batch counts once in running statistics.
    ``again`` is called in the original forward pass and returns a context factory for each recomputation. A schedule
    that splits the backward pass recomputes twice.
    """
    block.forward = partial(_checkpoint_forward, block, block.forward, again)


def _checkpoint_forward(
    block: nn.Module, forward: Callable[..., Any], again: Callable[[], Context], *args: Any, **kwargs: Any
) -> Any:
    if not (block.training and torch.is_grad_enabled()):
        return forward(*args, **kwargs)

    def contexts() -> tuple[AbstractContextManager[Any], AbstractContextManager[Any]]:
        return nullcontext(), _RecomputeContext(block, again())

    return checkpoint(forward, *args, use_reentrant=False, context_fn=contexts, **kwargs)


class _RecomputeContext:
    """Reusable recomputation context, since torch enters the same object for every recomputation."""

    def __init__(self, block: nn.Module, context: Context) -> None:
        self._block, self._context = block, context
        self._entered = ExitStack()

    def __enter__(self) -> None:
        self._entered.enter_context(self._context())
        self._entered.enter_context(preserve_buffers(self._block))

    def __exit__(self, *_error: object) -> None:
        self._entered.close()
