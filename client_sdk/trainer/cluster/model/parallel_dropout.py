"""Dropout on tensor-parallel activations that reproduces the single-process mask."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ....dpsgd.tracing.randomness import attend_explicitly

DropoutKey = tuple[int, int]  # block index, and index of the dropout call within the block

_DROPOUT = ("input", "p", "training", "inplace")
_ATTENTION = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal")


class TensorParallelDropout(TorchFunctionMode):
    """Function mode that draws the full dropout mask and applies this rank's slice of it.

    Attention with dropout and sharded heads is computed explicitly, because no fused kernel accepts a dropout mask.

    Args:
        dims: Sharded dimension of each dropout call. Other calls are left unchanged.
        rank: Rank within the tensor-parallel group.
        size: Size of the group.
        block: Returns the index of the running block.
        seen: If given, receives the input shape of each dropout call of an unsharded model. Masks are then drawn as
            for a sharded one, because a GPU's fused attention draws them differently.
        whole: Input shapes in a single process. If given, the first differing dimension is recorded in ``dims``.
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
        self._dims, self._block = dims, block
        self._rank, self._size = rank, size
        self._seen, self._whole = seen, whole
        self._latest: DropoutKey = (-1, -1)

    def __torch_function__(
        self, func: Callable[..., Any], _types: Any, args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        named = dict(kwargs or {})
        if func is F.dropout:
            arguments = dict(zip(_DROPOUT, args, strict=False)) | named
            p = arguments.get("p", 0.5)
            dim = self._next_dim(arguments["input"]) if p and arguments.get("training", True) else None
            if dim is not None:
                multiply = Tensor.mul_ if arguments.get("inplace") else Tensor.mul
                return multiply(arguments["input"], self._draw_mask(arguments["input"], dim, p))
        elif func is F.scaled_dot_product_attention:
            arguments = dict(zip(_ATTENTION, args, strict=False)) | named
            if arguments.get("dropout_p") and self._next_dim(arguments["query"]) is not None:
                return attend_explicitly(self._drop_weights, **arguments)
        return func(*args, **named)

    def _next_dim(self, tensor: Tensor) -> int | None:
        """Count a dropout call and return its sharded dimension, if any."""
        block = self._block()
        key = (block, self._latest[1] + 1 if self._latest[0] == block else 0)
        self._latest = key
        if self._seen is not None:
            self._seen[key] = tuple(tensor.shape)
            return 0 if tensor.dim() else None
        if self._whole is not None:
            pairs = zip(tensor.shape, self._whole.get(key, tensor.shape), strict=True)
            differing = [dim for dim, (local_size, whole) in enumerate(pairs) if local_size != whole]
            if differing:
                self._dims[key] = differing[0]
            elif tensor.dim():  # draw as for the unsharded model: PyTorch's mask would depend on the strides
                return self._dims.get(key, 0)
        return self._dims.get(key)

    def _draw_mask(self, like: Tensor, dim: int, p: float) -> Tensor:
        shape, local_size = list(like.shape), like.shape[dim]
        is_sharded = self._latest in self._dims
        if is_sharded:
            shape[dim] *= self._size
        whole = F.dropout(torch.ones(shape, dtype=like.dtype, device=like.device), p, True)
        return whole.narrow(dim, self._rank * local_size, local_size).clone() if is_sharded else whole

    def _drop_weights(self, weights: Tensor, p: float) -> Tensor:
        return weights * self._draw_mask(weights, weights.dim() - 3, p)
