"""``embedding_bag`` from ``embedding``, which has a rule for slots and factored gradients."""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.nn import functional

from .recording import get_recorder


def embed_bags(
    input: Tensor, weight: Tensor, offsets: Tensor | None, mode: str, padding_idx: int | None, **options: Any
) -> Tensor | None:
    """Return the sums or means of the rows of ``input``, or of its only bag. Return None for any other call."""
    if get_recorder() is None or mode not in ("sum", "mean") or not input.numel():
        return None
    if any(value is not None and value is not False for name, value in options.items() if name != "norm_type"):
        return None
    if offsets is not None:
        if input.dim() != 1 or offsets.shape != (1,) or offsets != 0:
            return None
        input = input[None]
    if input.dim() != 2:
        return None
    rows = functional.embedding(input, weight, padding_idx)
    if padding_idx is None:
        return rows.sum(1) if mode == "sum" else rows.mean(1)
    is_used = (input != padding_idx % len(weight))[..., None]
    sums = rows.where(is_used, 0).sum(1)
    return sums if mode == "sum" else sums / is_used.sum(1).clamp(min=1)
