"""Describe a call without the values of its tensors, and derive a smaller call of the same kind."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

_functorch: Any = torch._C._functorch
_SMALL = 4  # numbers up to this one are kept, because they may be dimensions or have rules of their own
_TILE = 32  # kernels of matrix products treat the remainder of a tile separately

Argument = tuple[Any, Any]  # a type, and a hashable description of the value


class Operand(NamedTuple):
    """A tensor as one example sees it."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    is_batched: bool
    requires_grad: bool
    is_parameter: bool


class Signature(NamedTuple):
    """A call. It holds neither the size of the group nor the values of a tensor.

    Attributes:
        func: The function.
        arguments: The positional arguments and the pairs of names and values.
        autocast: The device types on which autocast is enabled, each with its dtype.
    """

    func: Any
    arguments: Argument
    autocast: tuple[tuple[str, torch.dtype], ...]

    def build(self, make_tensor: Callable[[Operand], Tensor]) -> tuple[Sequence[Any], dict[str, Any]]:
        """Return positional and named arguments. ``make_tensor`` is called in the order of ``list_operands``."""
        args, pairs = _build(self.arguments, make_tensor)
        return args, dict(pairs)

    def list_operands(self) -> list[Operand]:
        """Return the tensors among the arguments."""
        return [value for kind, value in _list_leaves(self.arguments) if kind is Tensor]

    def propose_sizes(self) -> dict[int, int]:
        """Return a small substitute for each large size or integer, beginning with those that occur most often.

        Substitutes keep the order of the numbers, so sequences of most lengths get the same ones. The widths of a
        weight instead keep their remainder of a tile.
        """
        operands = self.list_operands()
        numbers = Counter(abs(value) for kind, value in _list_leaves(self.arguments) if kind is int)
        numbers.update(size for operand in operands for size in operand.shape)
        widths = {size for operand in operands if operand.is_parameter for size in operand.shape[:2]}
        others = sorted(number for number in numbers.keys() - widths if number > _SMALL)
        sizes = {number: substitute for substitute, number in enumerate(others, _SMALL + 1)}
        sizes |= {width: _TILE + 1 + (width - 1) % _TILE for width in widths if width > 2 * _TILE}
        return {number: sizes[number] for number, _ in numbers.most_common() if number in sizes}

    def resize(self, sizes: Mapping[int, int]) -> Signature:
        """Return the call with other sizes and integers, and with its real numbers rounded."""
        return self._replace(arguments=_resize(self.arguments, sizes))


def describe_call(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Signature:
    """Return the signature of a call under ``vmap``."""
    autocast = [(kind, torch.get_autocast_dtype(kind)) for kind in ("cpu", "cuda") if torch.is_autocast_enabled(kind)]
    with torch._C.DisableTorchFunction():
        return Signature(func, _describe((args, tuple(kwargs.items()))), tuple(autocast))


def _describe(value: Any) -> Argument:
    if isinstance(value, Tensor):
        if value.layout != torch.strided:
            raise TypeError(f"expected a dense tensor, got the layout {value.layout}")
        is_batched = _functorch.is_batchedtensor(value)
        requires_grad = is_batched and torch.is_grad_enabled() and _functorch.get_unwrapped(value).requires_grad
        is_parameter = type(value) is nn.Parameter
        return Tensor, Operand(value.shape, value.dtype, value.device, is_batched, requires_grad, is_parameter)
    kind = type(value)
    if isinstance(value, (tuple, list)):
        return list if kind is list else tuple, tuple(map(_describe, value))
    if kind is slice:
        return slice, tuple(map(_describe, (value.start, value.stop, value.step)))
    if kind is float:
        return float, value.hex()  # NaN would not equal itself
    if isinstance(value, (np.ndarray, np.generic)):
        return _describe(value.tolist())
    return kind, value


def _build(argument: Argument, make_tensor: Callable[[Operand], Tensor]) -> Any:
    kind, value = argument
    if kind in (tuple, list, slice):
        children = [_build(child, make_tensor) for child in value]
        return slice(*children) if kind is slice else kind(children)
    if kind is float:
        return float.fromhex(value)
    return make_tensor(value) if kind is Tensor else value


def _list_leaves(argument: Argument) -> Iterator[Argument]:
    if argument[0] in (tuple, list, slice):
        for child in argument[1]:
            yield from _list_leaves(child)
    else:
        yield argument


def _resize(argument: Argument, sizes: Mapping[int, int]) -> Argument:
    kind, value = argument
    if kind in (tuple, list, slice):
        return kind, tuple(_resize(child, sizes) for child in value)
    if kind is Tensor:
        return kind, value._replace(shape=tuple(sizes.get(size, size) for size in value.shape))
    if kind is int:
        return kind, sizes.get(value, value) if value >= 0 else -sizes.get(-value, -value)
    if kind is float:
        return kind, _round(float.fromhex(value)).hex()
    return argument


def _round(number: float) -> float:
    """Keep only the sign and the exponent of a number that may follow from a length or from a schedule."""
    if not math.isfinite(number) or (abs(number) <= _SMALL and (2 * number).is_integer()):
        return number
    return math.ldexp(math.copysign(0.75, number), math.frexp(number)[1])
