"""Random numbers that depend only on an example's own seed, whether it runs alone or in any pass.

A pass that is divided runs again. If it then drew new numbers, one example could bias the dropout masks of others.
Each number is therefore a hash of the example's seed, the number of the draw and its position. An example that needs a
random function which is not replaced here runs alone, on PyTorch's generator.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ..gradients.fallback import is_checkpointed
from ..loading.stacks import is_dense
from .embedding_bag import embed_bags
from .recording import call_on_rows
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
    """Return the examples' seeds as a tensor, [B, 1], which a graph takes as an input."""
    return torch.from_numpy(np.array([seed % (1 << 64) for seed in seeds], np.uint64).view(np.int64)[:, None])


def _hash_positions(rows: Sequence[Tensor], start: int, count: int) -> list[Tensor]:
    """Return ``count`` words for each seed, [B, N]."""
    seeds_B1 = rows[0][:, None]
    positions_N = torch.arange(start, start + count, device=seeds_B1.device)
    if seeds_B1.is_cuda and torch.version.cuda:
        return [_compile_hash()(seeds_B1, positions_N)]
    words_BN = torch.add(seeds_B1, positions_N, alpha=_INCREMENT)
    for multiplier in _MULTIPLIERS:
        words_BN.bitwise_xor_(words_BN >> 32).mul_(multiplier)
    return [words_BN]


@cache
def _compile_hash() -> Callable[[Tensor, Tensor], Tensor]:
    """Return the same hash as one kernel. PyTorch compiles it with NVRTC, which needs no C compiler."""
    mixes = "".join(f"word = (word ^ (U)((long long)word >> 32)) * {one % (1 << 64)}ULL;" for one in _MULTIPLIERS)
    body = f"typedef unsigned long long U; U word = (U)seed + (U)position * {_INCREMENT % (1 << 64)}ULL; {mixes}"
    code = f"template <typename T> T hash_position(T seed, T position) {{ {body} return (T)word; }}"
    return torch.cuda.jiterator._create_jit_fn(code)


class ExampleRandomness(TorchFunctionMode):
    """Replaces PyTorch's common random functions for one forward pass, given the example's seed."""

    def __init__(self, seed_1: Tensor) -> None:
        super().__init__()
        self._seed_1 = seed_1
        self._initial_seed = torch.initial_seed()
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
        if args and isinstance(args[0], Tensor) and not is_dense(args[0]):
            return False
        if kwargs.get("generator") is not None or "out" in kwargs or kwargs.get("requires_grad"):
            return False
        if torch.initial_seed() != self._initial_seed:  # the task wants the numbers of its own seed
            return False
        # Checkpoints and custom autograd functions may repeat a draw in the backward pass, without this mode.
        return torch._C._is_fwd_grad_enabled() and not is_checkpointed()

    def _draw_integers(self, shape: Sequence[int], device: torch.device, dtype: torch.dtype = torch.int32) -> Tensor:
        """Return integers that are uniform over a signed dtype."""
        count = math.prod(shape)
        with torch._C.DisableTorchFunction():
            with torch._C._DisableTorchDispatch():
                # A task that rewinds PyTorch's generator gets the same token, and so repeats the draw.
                (token,) = torch.randint(1 << 62, (1,), device="cpu").tolist()
            start = _WORDS_PER_DRAW * self._draws.setdefault(token, len(self._draws))
            seed_1 = self._seed_1.to(device, non_blocking=True)
            (words_1N,) = call_on_rows(_hash_positions, [seed_1], start, count * dtype.itemsize // 8 + 1)
            return words_1N.view(dtype)[0, :count].view(shape)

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
        num_dropped = min(round(p * 2**16), 2**16 - 1)
        is_kept = self._draw_integers(shape, input.device, torch.int16) >= num_dropped - 2**15
        factors = is_kept * input.new_full((), 2**16 / (2**16 - num_dropped))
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

    def permute(self, n: int, *, dtype: torch.dtype = torch.int64, **options: Any) -> Tensor:
        """Draw like ``torch.randperm``."""
        return self._draw_integers((n,), torch.empty(0, **options).device, torch.int64).argsort().to(dtype)

    def attend(
        self, query: Any, key: Any, value: Any, attn_mask: Any = None, dropout_p: float = 0, *args: Any, **named: Any
    ) -> Tensor | None:
        """Compute ``scaled_dot_product_attention``, whose fused kernels draw their own dropout masks."""
        if not 0 < dropout_p < 1 or query.shape[-2] * key.shape[-2] > _MAX_SCORES:
            return None
        return attend_explicitly(self.dropout, query, key, value, attn_mask, dropout_p, *args, **named)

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
    torch.randperm: _Mode.permute,
    torch.rand: lambda mode, *args, **kwargs: mode.uniform(torch.empty(*args, **kwargs)),
    torch.randn: lambda mode, *args, **kwargs: mode.normal(torch.empty(*args, **kwargs)),
    torch.rand_like: lambda mode, *args, **kwargs: mode.uniform(torch.empty_like(*args, **kwargs)),
    torch.randn_like: lambda mode, *args, **kwargs: mode.normal(torch.empty_like(*args, **kwargs)),
}


def attend_explicitly(
    dropout: Callable[[Tensor, float], Tensor | None],
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Compute ``scaled_dot_product_attention`` with a dropout function, which may return None to drop nothing."""
    if enable_gqa:
        key, value = (one.repeat_interleave(query.shape[-3] // one.shape[-3], -3) for one in (key, value))
    if scale is None:
        scale = query.shape[-1] ** -0.5
    kind = query.device.type
    dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else query.dtype
    dtype = torch.float32 if dtype == torch.float16 else dtype  # the scores may overflow
    with torch.autocast(kind, enabled=False):
        scores = (query.to(dtype) * scale) @ key.to(dtype).mT
    if is_causal:
        rows, columns = (torch.arange(length, device=query.device) for length in scores.shape[-2:])
        scores = scores + scores.new_zeros(scores.shape[-2:]).masked_fill_(rows[:, None] < columns, -math.inf)
    if attn_mask is not None:
        scores = scores.where(attn_mask, -math.inf) if attn_mask.dtype == torch.bool else scores + attn_mask
    with torch.autocast(kind, enabled=False):  # a row that is masked throughout gives zeros
        weights = (torch.softmax if attn_mask is None else torch._safe_softmax)(scores, -1).to(value.dtype)
    dropped = dropout(weights, dropout_p)
    return (weights if dropped is None else dropped) @ value
