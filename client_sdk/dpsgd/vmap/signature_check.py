"""Compare a call under ``vmap`` with one example at a time, on synthetic tensors.

The result follows from the signature and a fixed seed alone. The caches therefore only save time, and no record can
decide how the call of another runs. The suffix B marks a tensor with one row per example.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

import torch
from torch import Tensor

from ....core.memory import is_out_of_memory
from ..gradients.bounds_check import BoundsCheck
from ..gradients.provenance import list_tensors
from .allow_list import writes_in_place
from .group import ExampleGroup, open_group, unobserved
from .isolation import run_isolated
from .signatures import Operand, Signature

MappedCall = Callable[[ExampleGroup, Any, Sequence[Any], Mapping[str, Any]], Any]

_CACHE_SIZE = 1 << 15
_GROUP_SIZE = 19  # some kernels are used only for more than 16 rows
_MAX_VALUES = 1 << 13  # of one example; a call with more is compared on a group of three
_FILLS = ("distinct", "binary", "zeros", "ones")  # of integers; the first that the call accepts is used
_HALF = (torch.float16, torch.bfloat16)


@lru_cache(_CACHE_SIZE)
def keeps_examples_apart(signature: Signature, call: MappedCall) -> bool:
    """Return whether ``call`` gives each example of a group the results, errors and gradients that it has alone.

    Large sizes are replaced by small ones as far as the function accepts that.
    """
    sizes = signature.propose_sizes()
    if not _is_valid(signature.resize(sizes)):  # as in a reshape, some sizes depend on others
        proposed, sizes = sizes, {}
        for size, substitute in proposed.items():
            if _is_valid(signature.resize(sizes | {size: substitute})):
                sizes[size] = substitute
    return _compare(signature.resize(sizes), call)


@lru_cache(_CACHE_SIZE)
def _is_valid(signature: Signature) -> bool:
    def try_fills() -> bool:
        return any(_Trial(signature, fill, 1).is_valid() for fill in _list_fills(signature))

    return run_isolated(try_fills, (operand.device for operand in signature.list_operands()))


@lru_cache(_CACHE_SIZE)
def _compare(signature: Signature, call: MappedCall) -> bool:
    operands = signature.list_operands()
    is_small = sum(math.prod(operand.shape) for operand in operands if operand.is_batched) <= _MAX_VALUES

    def compare() -> bool:
        for fill in _list_fills(signature):
            with suppress(_Rejected):
                return _Trial(signature, fill, _GROUP_SIZE if is_small else 3).compare(call)
        return False

    return run_isolated(compare, (operand.device for operand in operands))


def _list_fills(signature: Signature) -> Sequence[str]:
    return _FILLS if any(_is_integer(operand.dtype) for operand in signature.list_operands()) else _FILLS[:1]


class _Rejected(Exception):
    """The call has raised an error."""


@contextmanager
def _catch_rejection() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if is_out_of_memory(error):  # it says nothing about the signature, and must not be cached
            raise
        raise _Rejected from None


@dataclass(frozen=True, slots=True)
class _Outcome:
    """The results of a call followed by its gradients, and whether it wrote to an argument that it should only read."""

    tensors_B: list[Tensor]
    has_side_effect: bool


class _Trial:
    """The synthetic examples for one signature. A list of values holds a stack for each batched operand."""

    def __init__(self, signature: Signature, fill: str, size: int) -> None:
        self._signature, self._fill, self._size = signature, fill, size
        self._operands = signature.list_operands()
        self._generator = torch.Generator().manual_seed(0)
        dtypes = {operand.dtype for operand in self._operands} | {dtype for _, dtype in signature.autocast}
        self._tolerance = 1e-3 if dtypes.isdisjoint(_HALF) else 5e-2

    def is_valid(self) -> bool:
        """Return whether PyTorch accepts the call for one example."""
        with suppress(_Rejected):
            self._run(self._draw_values(), [0], None, differentiates=False)
            return True
        return False

    def compare(self, call: MappedCall) -> bool:
        """Return whether the call passes. Raise ``_Rejected`` if it does not accept these values."""
        values, rows = self._draw_values(), range(self._size)
        alone = {row: self._run(values, [row], None) for row in (0, 1, rows[-1])}
        together, single = self._run(values, rows, call), self._run(values, [0], call)
        if any(outcome.has_side_effect for outcome in (alone[0], together)):
            return False
        if not self._matches(single, 0, alone[0]) or not all(self._matches(together, *one) for one in alone.items()):
            return False
        if not all(self._ignores_neighbours(values, together, call, has_nan) for has_nan in (False, True)):
            return False
        return self._checks_indices(values, call)

    def _ignores_neighbours(self, values: list[Tensor], before: _Outcome, call: MappedCall, has_nan: bool) -> bool:
        """Return whether the even rows keep every bit if the odd rows change."""
        changed = [tensor.clone() for tensor in values]
        for operand, tensor in zip(self._operands, changed, strict=True):
            if operand.is_batched and _is_integer(operand.dtype):
                tensor[1::2] = tensor[:-1:2].clone()
            elif operand.is_batched and operand.dtype == torch.bool:
                tensor[1::2] = has_nan
            elif operand.is_batched:
                tensor[1::2] = math.nan if has_nan else 1 - tensor[1::2]
        try:
            after = self._run(changed, range(self._size), call, has_nan=has_nan)
        except _Rejected:  # a group that raises runs one example at a time
            return True
        # A GPU's atomic additions round differently in each run.
        pairs = zip(before.tensors_B, after.tensors_B, strict=False)
        return all(_is_close(one[::2], other[::2], 0 if one.is_cpu else self._tolerance) for one, other in pairs)

    def _checks_indices(self, values: list[Tensor], call: MappedCall) -> bool:
        """Return whether an index at the edge of a dimension has the effect that it has alone, or raises.

        Batching rules are the same on all devices, so this uses the CPU, which survives an invalid index.
        """
        places = [
            p for p, one in enumerate(self._operands) if one.is_batched and one.dtype in (torch.int32, torch.long)
        ]
        if not places:
            return True
        run = partial(self._run, differentiates=False)
        sizes = {size for operand in self._operands for size in operand.shape}
        for index in sorted({-1, -1 - max(sizes, default=1), *sizes}):
            changed = [tensor.to("cpu", copy=True) for tensor in values]
            for place in places:
                changed[place][1] = index
            try:
                together = run(changed, range(3), call)
            except _Rejected:
                continue
            try:
                if not all(self._matches(together, row, run(changed, [row], None)) for row in range(3)):
                    return False
            except _Rejected:
                return False
        return True

    def _matches(self, together: _Outcome, row: int, alone: _Outcome) -> bool:
        if len(together.tensors_B) != len(alone.tensors_B):
            return False
        pairs = zip(together.tensors_B, alone.tensors_B, strict=True)
        return all(_is_close(found_B[row], expected_B[0], self._tolerance) for found_B, expected_B in pairs)

    def _draw_values(self) -> list[Tensor]:
        with _catch_rejection():
            stacks = [self._draw(operand).to(operand.device, operand.dtype) for operand in self._operands]
        return [stack if one.is_batched else stack[0] for one, stack in zip(self._operands, stacks, strict=True)]

    def _draw(self, operand: Operand) -> Tensor:
        """Return a stack of values that most functions accept. Real numbers are probabilities."""
        shape = (self._size if operand.is_batched else 1, *operand.shape)
        if not _is_integer(operand.dtype):
            values = torch.empty(shape, dtype=torch.float32).uniform_(0.1, 0.9, generator=self._generator)
            return values > 0.5 if operand.dtype == torch.bool else values
        if self._fill in ("zeros", "ones"):
            return torch.full(shape, int(self._fill == "ones"))
        values = torch.zeros((), dtype=torch.long)
        for size in shape:  # indices that differ along each dimension make scatter deterministic
            values = values[..., None] + torch.arange(size)
        return values % (max((2, *operand.shape)) if self._fill == "distinct" else 2)

    def _run(
        self,
        values: list[Tensor],
        rows: Sequence[int],
        call: MappedCall | None,
        *,
        differentiates: bool = True,
        has_nan: bool = False,
    ) -> _Outcome:
        """Run consecutive rows as a group, or one row without ``vmap`` if ``call`` is None."""
        leaves = [
            tensor[rows[0] : rows[-1] + 1].detach().requires_grad_(one.requires_grad and differentiates)
            if one.is_batched
            else tensor
            for one, tensor in zip(self._operands, values, strict=True)
        ]
        given = [leaf.clone() for leaf in leaves]
        results_B: list[Tensor] = []
        written: list[int] = []  # the place of the operand that the function is meant to change

        def apply(function: Any, select: Callable[[Tensor], Tensor], to_stack: Callable[[Tensor], Tensor]) -> None:
            tensors = iter(given)
            args, kwargs = self._signature.build(lambda one: select(next(tensors)) if one.is_batched else next(tensors))
            result = function(args, kwargs)
            if writes_in_place(name, kwargs):
                written.append(0)
                result = args[0]
            results_B.extend(map(to_stack, list_tensors([result])))

        def apply_mapped(group: ExampleGroup, call: MappedCall, _batch: Any) -> Tensor:
            with unobserved():
                apply(partial(call, group, func), group.wrap, group.unwrap)
                return torch.zeros(())

        func = self._signature.func
        name = getattr(func, "__name__", "")
        with _catch_rejection(), ExitStack() as stack:
            if not all(tensor.is_cpu for tensor in values):
                stack.enter_context(BoundsCheck())
            for device_type, dtype in self._signature.autocast:
                stack.enter_context(torch.autocast(device_type, dtype))
            if call is None:
                apply(lambda args, kwargs: func(*args, **kwargs), lambda one: one[0].clone(), lambda one: one[None])
            else:
                with open_group(len(rows)) as group:
                    group.map(partial(apply_mapped, group, call), ())
        if "empty" in name:
            results_B = list(map(torch.zeros_like, results_B))
        read = [pair for place, pair in enumerate(zip(given, leaves, strict=True)) if place not in written]
        has_side_effect = any(tensor._version or not _is_close(tensor, leaf, 0) for tensor, leaf in read)
        gradients_B = _differentiate(results_B, [leaf for leaf in leaves if leaf.requires_grad], rows, has_nan)
        return _Outcome([tensor.detach() for tensor in (*results_B, *gradients_B)], has_side_effect)


def _differentiate(
    results_B: Sequence[Tensor], leaves_B: Sequence[Tensor], rows: Sequence[int], has_nan: bool
) -> Sequence[Tensor]:
    """Return the gradients of a weighted sum of the results, or none if the function has no derivative."""
    terms = []
    for result_B in (result_B for result_B in results_B if result_B.requires_grad):
        places = torch.arange(math.prod(result_B.shape[1:]), dtype=torch.float32)
        weights_B = (places + torch.tensor(rows)[:, None]).cos().view(result_B.shape).to(result_B.device)
        if has_nan:
            weights_B[1::2] = math.nan
        terms.append((result_B * weights_B).sum().real)
    with suppress(_Rejected), _catch_rejection():
        if terms and leaves_B:
            return torch.autograd.grad(sum(terms[1:], terms[0]), leaves_B, materialize_grads=True)
    return ()


def _is_close(found: Tensor, expected: Tensor, tolerance: float) -> bool:
    if (found.shape, found.dtype, found.device) != (expected.shape, expected.dtype, expected.device):
        return False
    if torch.equal(found, expected):
        return True
    if not (found.is_floating_point() or found.is_complex()):
        return False
    scale = 1 + float(expected.detach().abs().nan_to_num(0, 0).max())
    return torch.allclose(found, expected, 0, tolerance * scale, equal_nan=True)


def _is_integer(dtype: torch.dtype) -> bool:
    return not (dtype.is_floating_point or dtype.is_complex or dtype == torch.bool)
