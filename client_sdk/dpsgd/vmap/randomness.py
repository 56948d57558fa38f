"""Random numbers that depend only on an example's own seed, whether it runs alone or in any group.

A group that is divided runs again. If it then drew new numbers, one example could bias the dropout masks of others.
Each number is therefore a hash of the example's seed, the number of the draw and its position. An example that needs a
random function which is not replaced here runs alone, on PyTorch's generator.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ..gradients.fallback import is_checkpointed
from .embedding_bag import embed_bags
from .group import get_group, is_dense
from .recurrent import LAYERS, run_cell, run_recurrent

# The constants of SplitMix64 (Steele, Lea and Flood 2014), as signed integers.
_INCREMENT = 0x9E3779B97F4A7C15 - (1 << 64)
_MULTIPLIERS = (0xBF58476D1CE4E5B9 - (1 << 64), 0x94D049BB133111EB - (1 << 64))
_WORDS_PER_DRAW = 1 << 36
_MAX_SCORES = 1 << 20  # per attention head; longer sequences need the fused kernel, which does not store them

# A function mode sees this function as one call. In this copy, it sees the linear layers and the dropout inside.
_ATTENTION = functional.multi_head_attention_forward
_open_attention = FunctionType(
    _ATTENTION.__code__, {**vars(functional), "has_torch_function": lambda _: False}, argdefs=_ATTENTION.__defaults__
)


def encode_seeds(seeds: Sequence[int]) -> Tensor:
    """Return the examples' seeds as a tensor, [B, 1], which a recorded pass can take as an input."""
    return torch.from_numpy(np.array([seed % (1 << 64) for seed in seeds], np.uint64).view(np.int64)[:, None])


class ExampleRandomness(TorchFunctionMode):
    """Replaces PyTorch's common random functions for one forward pass, given the seed of each example."""

    def __init__(self, seeds: Sequence[int] | Tensor) -> None:
        super().__init__()
        self._seeds = seeds
        self._group = get_group()
        self._initial_seed = torch.initial_seed()
        self._keys: dict[torch.device, Tensor] = {}
        self._draws: dict[int, int] = {}

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        replacement = _REPLACEMENTS.get(func)
        result = None
        if replacement is not None and self._applies(args, kwargs):
            result = replacement(self, *args, **{name: one for name, one in kwargs.items() if name != "generator"})
        if result is None:
            return func(*args, **kwargs)
        return result

    def _applies(self, args: Any, kwargs: Any) -> bool:
        if self._group is not None and not self._group.is_mapping:
            return False
        if args and isinstance(args[0], Tensor) and not is_dense(args[0]):
            return False
        if kwargs.get("generator") is not None or "out" in kwargs or kwargs.get("requires_grad"):
            return False
        if torch.initial_seed() != self._initial_seed:  # the task wants the numbers of its own seed
            return False
        # Checkpoints and custom autograd functions may repeat a draw in the backward pass, without this mode.
        return torch._C._is_fwd_grad_enabled() and not is_checkpointed()

    def _draw_integers(self, shape: Sequence[int], device: torch.device) -> Tensor:
        """Return uniform 32-bit integers."""
        count = math.prod(shape)
        with self._group.suspend() if self._group else nullcontext(), torch._C.DisableTorchFunction():
            # A task that rewinds PyTorch's generator gets the same token, and so repeats the draw.
            (token,) = torch.randint(1 << 62, (1,), device="cpu").tolist()
            start = _WORDS_PER_DRAW * self._draws.setdefault(token, len(self._draws))
            positions = torch.arange(start, start + count // 2 + 1, device=device)
            words_B = torch.add(self._get_keys(device), positions, alpha=_INCREMENT)
            for multiplier in _MULTIPLIERS:
                words_B.bitwise_xor_(words_B >> 32).mul_(multiplier)
            integers_B = words_B.view(torch.int32)[:, :count].view(len(words_B), *shape)
        return self._group.wrap(integers_B) if self._group else integers_B[0]

    def _get_keys(self, device: torch.device) -> Tensor:
        if device not in self._keys:
            keys_B1 = self._seeds
            if not isinstance(keys_B1, Tensor):
                keys_B1 = encode_seeds(keys_B1)
            self._keys[device] = keys_B1.to(device, non_blocking=True)
        return self._keys[device]

    def _draw_uniform(self, like: Tensor) -> Tensor:
        """Return float32 values strictly between 0 and 1."""
        return ((self._draw_integers(like.shape, like.device) & 0x7FFFFF).float() + 0.5) * 2.0**-23

    def dropout(
        self, input: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False, *, dims: int | None = None
    ) -> Tensor | None:
        """Drop single values, or the channels of an input with ``dims`` dimensions."""
        if not training or not 0 < p < 1 or dims not in (None, input.dim()):
            return None
        shape = input.shape if dims is None else (*input.shape[:2], *[1] * (dims - 2))
        is_kept = self._draw_integers(shape, input.device) >= int(p * 2**32) - 2**31
        factors = is_kept.to(input.dtype).div_(1 - p)
        return input.mul_(factors) if inplace else input * factors

    def uniform(self, input: Tensor, low: float = 0.0, high: float = 1.0, **bounds: float) -> Tensor | None:
        """Fill a tensor like ``uniform_``."""
        if bounds or not input.is_floating_point():
            return None
        below_one = self._draw_uniform(input).clamp(max=1 - torch.finfo(input.dtype).eps / 2)
        return input.copy_(low + (high - low) * below_one)

    def normal(self, input: Tensor, mean: float = 0.0, std: float = 1.0) -> Tensor | None:
        """Fill a tensor like ``normal_``."""
        if not input.is_floating_point():
            return None
        return input.copy_(mean + std * math.sqrt(2) * torch.erfinv(2 * self._draw_uniform(input) - 1))

    def bernoulli(self, input: Tensor, p: float | Tensor | None = None) -> Tensor:
        """Draw like ``torch.bernoulli``."""
        return (self._draw_uniform(input) < (input if p is None else p)).to(input.dtype)

    def attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        is_causal: bool = False,
        scale: float | None = None,
        enable_gqa: bool = False,
    ) -> Tensor | None:
        """Compute ``scaled_dot_product_attention``, whose fused kernels draw their own dropout masks."""
        if not 0 < dropout_p < 1 or query.shape[-2] * key.shape[-2] > _MAX_SCORES:
            return None
        if enable_gqa:
            key, value = (one.repeat_interleave(query.shape[-3] // one.shape[-3], -3) for one in (key, value))
        if scale is None:
            scale = query.shape[-1] ** -0.5
        dtype = torch.promote_types(query.dtype, torch.float32)
        with torch.autocast(query.device.type, enabled=False):  # the scores may overflow float16
            scores = (query.to(dtype) * scale) @ key.to(dtype).mT
        if is_causal:
            rows, columns = (torch.arange(length, device=query.device) for length in scores.shape[-2:])
            scores = scores.masked_fill(rows[:, None] < columns, -math.inf)
        if attn_mask is not None:
            scores = scores.where(attn_mask, -math.inf) if attn_mask.dtype == torch.bool else scores + attn_mask
        weights = torch._safe_softmax(scores, -1).to(value.dtype)  # a row that is masked throughout gives zeros
        dropped = self.dropout(weights, dropout_p)
        return (weights if dropped is None else dropped) @ value

    def recur(self, *args: Any, func: Any) -> tuple[Tensor, ...] | None:
        """Run a recurrent network, whose fused kernels draw their own dropout masks."""
        return run_recurrent(func, args, self.dropout)

    def recur_once(self, *args: Any, activation: Any = None, **named: Any) -> Any:
        """Run a recurrent cell as linear layers, which have rules for ghost clipping."""
        return None if named else run_cell(*args, activation=activation)

    def attend_with_heads(self, *args: Any, **kwargs: Any) -> Any:
        """Run the function of ``nn.MultiheadAttention`` under this mode."""
        with self:
            return _open_attention(*args, **kwargs)


_Mode = ExampleRandomness
_REPLACEMENTS: dict[Any, Callable[..., Any]] = {
    functional.dropout: _Mode.dropout,
    functional.dropout1d: partial(_Mode.dropout, dims=3),
    functional.dropout2d: partial(_Mode.dropout, dims=4),
    functional.dropout3d: partial(_Mode.dropout, dims=5),
    functional.scaled_dot_product_attention: _Mode.attend,
    _ATTENTION: _Mode.attend_with_heads,
    **{func: partial(_Mode.recur, func=func) for func in LAYERS},
    torch.lstm_cell: _Mode.recur_once,
    torch.gru_cell: _Mode.recur_once,
    torch.rnn_tanh_cell: partial(_Mode.recur_once, activation=torch.tanh),
    torch.rnn_relu_cell: partial(_Mode.recur_once, activation=torch.relu),
    functional.embedding_bag: lambda _mode, /, *args, **kwargs: embed_bags(*args, **kwargs),
    Tensor.uniform_: _Mode.uniform,
    Tensor.normal_: _Mode.normal,
    Tensor.bernoulli: _Mode.bernoulli,
    torch.bernoulli: _Mode.bernoulli,
    Tensor.bernoulli_: lambda mode, input, p=0.5: input.copy_(mode.bernoulli(input, p)),
    torch.rand: lambda mode, *args, **kwargs: mode.uniform(torch.empty(*args, **kwargs)),
    torch.randn: lambda mode, *args, **kwargs: mode.normal(torch.empty(*args, **kwargs)),
    torch.rand_like: lambda mode, *args, **kwargs: mode.uniform(torch.empty_like(*args, **kwargs)),
    torch.randn_like: lambda mode, *args, **kwargs: mode.normal(torch.empty_like(*args, **kwargs)),
}
