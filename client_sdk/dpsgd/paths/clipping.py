"""Flat and per-layer clipping of per-sample gradients, in full float32 precision.

Shape suffixes: B examples, K separately clipped groups of parameter tensors (1 for flat clipping).
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ..gradients.per_sample_gradients import DenseGradient, PerSampleGradient, ZeroGradient
from ..loss.class_weights import read_shares

_SMALL = 1 << 12  # values of a tensor
_LOCK = threading.Lock()  # guards the next two, since PyTorch's precision settings are global to the process
_open_blocks: list[torch.device] = []
_changes = ExitStack()


def _list_backends(parent: Any, *names: str) -> list[Any]:
    backends = (getattr(parent, name, None) for name in names)
    return [backend for backend in backends if hasattr(backend, "fp32_precision")]  # PyTorch 2.9 and later


_BACKENDS = _list_backends(torch.backends.cuda, "matmul") + _list_backends(
    torch.backends.mkldnn, "matmul", "conv", "rnn"
)
_CUDNN = _list_backends(torch.backends.cudnn, "conv", "rnn")


@contextmanager
def full_precision(device: torch.device) -> Iterator[None]:
    """Turn off autocast and TF32. If a norm and the clipped sum round differently, the norm does not bound the sum."""
    no_autocast = (
        torch.autocast(device.type, enabled=False) if torch.is_autocast_enabled(device.type) else nullcontext()
    )
    with disable_tf32(device), no_autocast:
        yield


@contextmanager
def disable_tf32(device: torch.device) -> Iterator[None]:
    """Keep kernels from rounding float32 operands to TF32 or bfloat16, until the last such block of the process ends.

    A norm and the clipped sum could otherwise be rounded differently. The lock is free within the block, because a
    GPU's backward pass has its own thread.
    """
    try:
        with _LOCK:
            _open_blocks.append(device)
            _turn_off(_BACKENDS, torch.get_float32_matmul_precision, torch.set_float32_matmul_precision, "highest")
            if device.type == "cuda":
                flag = torch.backends.cudnn, "allow_tf32"
                _turn_off(_CUDNN, partial(getattr, *flag), partial(setattr, *flag), False)
                _turn_off_planning()
        yield
    finally:
        with _LOCK:
            _open_blocks.pop()
            if not _open_blocks:
                _changes.close()


def _turn_off_planning() -> None:
    """Keep cuDNN from choosing its kernels by their timing, which could depend on the records."""
    flag = torch.backends.cudnn, "benchmark"
    _turn_off([], partial(getattr, *flag), partial(setattr, *flag), False)
    _turn_off([], torch.backends.cuda.cudnn_sdp_enabled, torch.backends.cuda.enable_cudnn_sdp, False)


def _turn_off(backends: list[Any], read: Callable[[], Any], write: Callable[[Any], None], off: str | bool) -> None:
    """Change the backends' settings, and the older one that covers them. PyTorch raises if the two disagree."""
    older = off
    with suppress(RuntimeError):  # they disagree already
        older = read()
    if older == off and not any(map(_rounds, backends)):
        return  # reading the settings is much cheaper than writing them
    for backend in backends:
        _changes.callback(_restore, backend, backend.fp32_precision)
    if older != off:
        _changes.callback(write, older)
        write(off)
    for backend in filter(_rounds, backends):
        backend.fp32_precision = "ieee"


def _rounds(backend: Any) -> bool:
    return backend.fp32_precision not in ("none", "ieee")


def _restore(backend: Any, precision: str) -> None:
    for value in ("none", precision):  # keep inheriting from the parent setting if that gives the same value
        if backend.fp32_precision != precision:
            backend.fp32_precision = value


NormReducer = Callable[[Tensor], Tensor]


def no_reduction(squared: Tensor) -> Tensor:
    """Return the squared norms unchanged, for a model that is not sharded."""
    return squared


@dataclass(frozen=True, slots=True)
class ClipGroup:
    """Tensors that are clipped together to ``limit`` clip norms, and then scaled so that this becomes ``fraction``.

    With ``limits_others``, an example may use only as much of the other groups' limits as it uses of this one's.
    """

    names: frozenset[str]
    limit: float
    fraction: float
    limits_others: bool = False


@dataclass(frozen=True, slots=True)
class ClipBound:
    """L2 bound on a per-sample gradient. With ``per_layer``, each of K tensors is clipped to ``clip_norm`` / √K.

    ``groups``, if given, partition the tensors, and the squares of their fractions add up to at most 1.
    ``is_filled_B``, if given, marks the rows that hold an example. The bound of the others is zero.
    """

    clip_norm: float
    per_layer: bool = False
    groups: tuple[ClipGroup, ...] = ()
    is_filled_B: Tensor | None = None

    def list_numbers(self) -> list[float]:
        """Return the values that may change from step to step."""
        return [self.clip_norm, *(value for group in self.groups for value in (group.limit, group.fraction))]

    def replace_numbers(self, numbers: Sequence[Any]) -> ClipBound:
        """Return the bound with other such values. They may be scalars on a device, which a CUDA graph can read."""
        groups = (
            replace(one, limit=numbers[2 * at + 1], fraction=numbers[2 * at + 2]) for at, one in enumerate(self.groups)
        )
        return replace(self, clip_norm=numbers[0], groups=tuple(groups))

    def assign_rows(self, names: Collection[str]) -> list[int]:
        """Return for each tensor the index of its group, among the K that are clipped separately."""
        if self.groups:
            return [next(row for row, group in enumerate(self.groups) if name in group.names) for name in names]
        return list(range(len(names))) if self.per_layer else [0] * len(names)


@dataclass(frozen=True, slots=True)
class ClippedSums:
    """Sums of clipped gradients by parameter name (float32 or wider), and the per-sample norms before clipping.

    With class weights, each norm is divided by the example's share of the clip norm.
    """

    sums: dict[str, Tensor]
    norms_B: Tensor


def clip_and_sum(
    parameters: Mapping[str, nn.Parameter],
    gradients: Mapping[str, PerSampleGradient],
    size: int,
    bound: ClipBound,
    total: NormReducer = no_reduction,
) -> ClippedSums:
    """Clip and sum the gradients of ``size`` examples. Missing gradients and non-finite examples count as zero.

    ``total`` sums squared norms, [B] for flat clipping and else [K, B], over the ranks that shard the parameters.
    """
    first = next(iter(parameters.values()))
    with torch.no_grad(), full_precision(first.device):
        zeros_B = torch.zeros(size, device=first.device, dtype=torch.promote_types(first.dtype, torch.float32))
        per_sample = {name: gradients.get(name) or ZeroGradient(zeros_B, p.shape) for name, p in parameters.items()}
        rows, is_flat = bound.assign_rows(per_sample), not (bound.per_layer or bound.groups)
        # One matrix for a group's small tensors saves most of the calls.
        groups = _join_small(per_sample, rows)
        squared_KB = sum_rows([one.gradient.squared_norms() for one in groups], [one.row for one in groups], zeros_B)
        norms_KB = total(squared_KB[0] if is_flat else squared_KB).reshape(squared_KB.shape).sqrt()
        norms_KB = norms_KB / read_shares(gradients, torch.ones_like(zeros_B))
        factors_KB, finite_B = clip_factors(norms_KB, bound)
        if bound.is_filled_B is not None:
            factors_KB = factors_KB * bound.is_filled_B.to(first.device, non_blocking=True)
        # 0 * NaN is NaN, so non-finite examples are zeroed first. Only a CPU can test for them without waiting.
        is_finite, factors, sums = finite_B.is_cpu and bool(finite_B.all()), factors_KB.unbind(), dict[str, Tensor]()
        for gradient, row, shapes in groups:
            joined = (gradient if is_finite else gradient.select(finite_B)).weighted_sum(factors[row])
            parts = joined.split_with_sizes([shape.numel() for shape in shapes.values()]) if len(shapes) > 1 else ()
            sums |= dict(zip(shapes, map(Tensor.view, parts, shapes.values()) if parts else [joined], strict=True))
        sums = {name: sums[name] for name in per_sample}
        return ClippedSums(sums, torch.linalg.vector_norm(norms_KB, dim=0))


class _Joined(NamedTuple):
    gradient: PerSampleGradient
    row: int
    shapes: dict[str, torch.Size]


def _join_small(gradients: Mapping[str, PerSampleGradient], rows: Sequence[int]) -> list[_Joined]:
    groups, small = [], dict[tuple[int, torch.dtype], dict[str, Tensor]]()
    for (name, gradient), row in zip(gradients.items(), rows, strict=True):
        if isinstance(gradient, DenseGradient) and gradient.grad_BP.shape[1:].numel() <= _SMALL:
            small.setdefault((row, gradient.grad_BP.dtype), {})[name] = gradient.grad_BP
        else:
            groups.append(_Joined(gradient, row, {name: torch.Size()}))
    for (row, _), tensors in small.items():
        columns = [one.reshape(len(one), one.shape[1:].numel()) for one in tensors.values()]
        joined = torch.cat(columns, 1) if columns[1:] else next(iter(tensors.values()))
        groups.append(_Joined(DenseGradient(joined), row, {name: one.shape[1:] for name, one in tensors.items()}))
    return groups


def sum_rows(squared: Sequence[Tensor], rows: Sequence[int], zeros_B: Tensor) -> Tensor:
    """Add up the tensors' squared norms by group, [K, B]."""
    totals = [zeros_B] * (max(rows) + 1)
    for squared_B, row in zip(squared, rows, strict=True):
        totals[row] = totals[row] + squared_B
    return torch.stack(totals)


def clip_factors(norms_KB: Tensor, bound: ClipBound) -> tuple[Tensor, Tensor]:
    """Return the factors for K groups of tensors that share the bound, [K, B], and which examples are finite, [B]."""
    finite_B = norms_KB.isfinite().all(0)
    if bound.groups:
        allowed_B = _find_allowed_parts(norms_KB, bound)
        rows = [
            (group.limit * bound.clip_norm / norms_B * allowed_B).clamp(max=1) * (group.fraction / group.limit)
            for group, norms_B in zip(bound.groups, norms_KB, strict=True)
        ]
        return torch.where(finite_B, torch.stack(rows), 0), finite_B
    limit = bound.clip_norm / math.sqrt(len(norms_KB))
    return torch.where(finite_B, (limit / norms_KB).clamp(max=1), 0), finite_B


def _find_allowed_parts(norms_KB: Tensor, bound: ClipBound) -> Tensor | float:
    """Return the part of the groups' limits that each example may use. It is above 0, and at most 1."""
    for group, norms_B in zip(bound.groups, norms_KB, strict=True):
        if group.limits_others:
            used_B = (norms_B / (group.limit * bound.clip_norm)).clamp(max=1)
            return torch.where(used_B > 0, used_B, 1)  # an example without a label can still train the body
    return 1.0
