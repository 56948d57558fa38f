"""Dropout on what tensor parallelism spreads: each rank drops its part of what one process would drop."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812
from torch import Tensor
from torch.overrides import TorchFunctionMode

DropoutKey = tuple[int, int]  # a block's number, and how many dropouts came before in it

_DROPOUT = ("input", "p", "training", "inplace")
_ATTENTION = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal")


class TensorParallelDropout(TorchFunctionMode):
    """While active, a dropout at a known place draws the whole mask and applies this rank's part of it.

    Attention with dropout inside is spelled out where its heads are spread, since no kernel takes a mask.

    Args:
        dims: over which dimension each place is spread; dropout at other places is as in one process.
        rank: this rank's place in the group.
        size: the group's.
        block: tells which block is being run.
        seen: where to note the shape of what each dropout is applied to, or None.
        whole: these shapes in one process: a dimension in which a shape differs is added to ``dims``.
    """

    def __init__(
        self,
        dims: dict[DropoutKey, int],
        rank: int,
        size: int,
        block: Callable[[], int],
        seen: dict[DropoutKey, tuple[int, ...]] | None = None,
        whole: Mapping[DropoutKey, tuple[int, ...]] | None = None,
    ) -> None:
        super().__init__()
        self._dims, self._rank, self._size, self._block = dims, rank, size, block
        self._seen, self._whole = seen, whole
        self._latest: DropoutKey = (-1, -1)

    def __torch_function__(
        self, func: Callable[..., Any], _types: Any, args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        named = dict(kwargs or {})
        if func is F.dropout:
            given = dict(zip(_DROPOUT, args, strict=False)) | named
            p = given.get("p", 0.5)
            dim = self._dim(given["input"]) if p and given.get("training", True) else None
            if dim is not None:
                return given["input"] * self._mask(given["input"], dim, p)
        elif func is F.scaled_dot_product_attention:
            given = dict(zip(_ATTENTION, args, strict=False)) | named
            if given.get("dropout_p") and self._dim(given["query"]) is not None:
                return self._attention(**given)
        return func(*args, **named)

    def _dim(self, tensor: Tensor) -> int | None:
        """Count one more dropout, and tell over which dimension it is spread."""
        block = self._block()
        place = (block, self._latest[1] + 1 if self._latest[0] == block else 0)
        self._latest = place
        if self._seen is not None:
            self._seen[place] = tuple(tensor.shape)
        if self._whole is not None:
            pairs = zip(tensor.shape, self._whole.get(place, tensor.shape), strict=True)
            differing = [dim for dim, (here, whole) in enumerate(pairs) if here != whole]
            if differing:
                self._dims[place] = differing[0]
        return self._dims.get(place)

    def _mask(self, like: Tensor, dim: int, p: float) -> Tensor:
        shape, here = list(like.shape), like.shape[dim]
        shape[dim] *= self._size
        whole = F.dropout(torch.ones(shape, dtype=like.dtype, device=like.device), p, True)
        return whole.narrow(dim, self._rank * here, here).clone()

    def _attention(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        is_causal: bool = False,
        scale: float | None = None,
        enable_gqa: bool = False,
    ) -> Tensor:
        if enable_gqa:
            repeats = query.shape[-3] // key.shape[-3]
            key, value = key.repeat_interleave(repeats, -3), value.repeat_interleave(repeats, -3)
        scores = query @ key.transpose(-2, -1) * (scale if scale is not None else query.shape[-1] ** -0.5)
        if is_causal:
            attn_mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device=scores.device).tril()
        if attn_mask is not None:
            is_kept = attn_mask.dtype == torch.bool
            scores = scores.masked_fill(~attn_mask, float("-inf")) if is_kept else scores + attn_mask
        weights = scores.softmax(-1)
        return weights * self._mask(weights, weights.dim() - 3, dropout_p) @ value
