"""Keep transformers from synchronising with the GPU to inspect a batch's attention mask.

transformers reads the mask in every forward pass, to drop it if nothing is padded. DP-SGD takes a pass for each padded
length, so it would wait for the device several times per step, and trace a graph for each answer.
Keeping the mask gives the same attention.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

_KEEP_MASKS: ContextVar[bool | None] = ContextVar("keep_masks", default=None)


@contextmanager
def keep_attention_masks(*, anywhere: bool = False) -> Iterator[None]:
    """Make transformers use masks on a GPU, or ``anywhere``, without reading them first, in this thread."""
    functions = getattr(sys.modules.get("transformers.masking_utils"), "ALL_MASK_ATTENTION_FUNCTIONS", {})
    for name in ("sdpa", "eager"):
        if name in functions and not isinstance(functions[name], _MaskFunction):
            functions[name] = _MaskFunction(functions[name])
    token = _KEEP_MASKS.set(anywhere or bool(_KEEP_MASKS.get()))
    try:
        yield
    finally:
        _KEEP_MASKS.reset(token)


@dataclass(frozen=True, slots=True)
class _MaskFunction:
    """An entry of transformers' ``AttentionMaskInterface`` that acts only inside ``keep_attention_masks``."""

    create: Callable[..., Any]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        mask = kwargs.get("attention_mask")
        if mask is not None and (anywhere := _KEEP_MASKS.get()) is not None and (anywhere or not mask.is_cpu):
            kwargs |= {"allow_is_causal_skip": False, "allow_is_bidirectional_skip": False}
        return self.create(*args, **kwargs)
