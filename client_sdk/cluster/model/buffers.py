"""Running statistics as if one process had seen all micro-batches in their order.

A BatchNorm layer moves its statistics by r → a·r + b for each batch, with a = 1 − momentum. Replicas start a step with
the same r, each sees a contiguous range of the micro-batches, and their maps compose in the order of the replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from ..mesh import Mesh


@dataclass(frozen=True, slots=True)
class _Place:
    """A buffer as it was: where it belongs, the tensor, a copy if one was made, and what tells that it moved.

    torch counts how often a tensor was written to, but for BatchNorm's statistics; those move with their counter.
    """

    module: nn.Module
    name: str
    tensor: Tensor
    watched: Tensor
    version: int
    copy: Tensor | None

    @property
    def now(self) -> Tensor:
        return getattr(self.module, self.name)  # type: ignore[no-any-return]

    @property
    def moved(self) -> bool:
        return self.now is not self.tensor or self.watched._version != self.version


class RunningStatistics:
    """The buffers of some modules, and how replicas agree on those that training moved.

    Statistics of BatchNorm compose exactly. Other floating buffers become the mean over the replicas in which they
    moved, and integer ones gain what they gained in all replicas together.
    """

    def __init__(self, parts: Sequence[nn.Module], mesh: Mesh) -> None:
        self._parts, self._group, self._num_replicas = parts, mesh.dp_group, mesh.layout.dp
        self._before: list[_Place] = []

    def begin(self) -> None:
        """A step begins: remember where the buffers are."""
        if self._num_replicas > 1:
            self._before = _places(self._parts, lambda module, tensor: _is_norm(module) or _is_counter(tensor))

    @torch.no_grad()
    def finish(self, *, idle: bool) -> None:
        """The step's forward passes are done: bring all replicas to what one process would have.

        ``idle``: this replica had no examples of its own.
        """
        where = self._moved(idle)
        moved = [place for place, _ in where]
        if not moved:
            return
        now = [place.now for place in moved]
        flat = torch.cat([tensor.reshape(-1).double() for tensor in now])
        gathered = [torch.empty_like(flat) for _ in range(self._num_replicas)]
        dist.all_gather(gathered, flat, group=self._group)
        # On the CPU: how the maps compose hangs on the counters, and asking the device for each would stop it.
        sizes = [tensor.numel() for tensor in now]
        pieces = [torch.split(replica.cpu(), sizes) for replica in gathered]
        after = {
            (place.module, place.name): [values[index].view(place.tensor.shape) for values in pieces]
            for index, place in enumerate(moved)
        }
        for place, replicas in where:
            values = after[place.module, place.name]
            old = torch.zeros(()) if place.copy is None else place.copy.cpu()
            if isinstance(place.module, _BatchNorm) and place.name != "num_batches_tracked":
                counts = [int(count) for count in after[place.module, "num_batches_tracked"]]
                result = _composed(place.module.momentum, old.double(), values, counts, _seen(place.module, moved))
            elif _is_counter(place.tensor):
                result = old + sum((value - old for value in values), torch.zeros(()))
            else:
                result = torch.stack(
                    [value for value, took_part in zip(values, replicas, strict=True) if took_part]
                ).mean(0)
            place.now.copy_(result)

    def _moved(self, idle: bool) -> list[tuple[_Place, tuple[bool, ...]]]:
        """The buffers that moved, and in which replicas; the same list in all of them, as they exchange these."""
        norms = [place for place in self._before if _is_norm(place.module)]
        others = [place for place in self._before if not _is_norm(place.module)]
        moved = [(place, (True,) * self._num_replicas) for place in norms if place.module.training]
        if others:
            here = torch.tensor([place.moved and not idle for place in others], device=others[0].now.device).byte()
            gathered = [torch.empty_like(here) for _ in range(self._num_replicas)]
            dist.all_gather(gathered, here, group=self._group)
            replicas = torch.stack(gathered).bool().T.tolist()
            moved += [(place, tuple(flags)) for place, flags in zip(others, replicas, strict=True) if any(flags)]
        return moved


@contextmanager
def preserve_buffers(*modules: nn.Module) -> Iterator[None]:
    """Whatever moves the modules' buffers in the block of code, they are afterwards as before it."""
    before = _places(modules, lambda _module, _tensor: True)
    try:
        yield
    finally:
        for place in before:
            if place.moved and place.copy is not None:
                # Past autograd, which holds the statistics for the backward pass though that does not read them.
                place.tensor.data.copy_(place.copy)
                setattr(place.module, place.name, place.tensor)


def _composed(momentum: float | None, r: Tensor, after: Sequence[Tensor], counts: Sequence[int], seen: int) -> Tensor:
    """A statistic after all replicas; it was ``r``, of ``seen`` batches, and each came to ``after``, of ``counts``."""
    old, num_seen = r, seen
    for value, count in zip(after, counts, strict=True):
        new = count - seen
        if not new:
            continue
        if momentum is None:  # a cumulative average
            own_sum = value * count - old * seen
            r = (r * num_seen + own_sum) / (num_seen + new)
            num_seen += new
        else:
            a = (1 - momentum) ** new
            r = a * r + (value - a * old)
    return r


def _seen(norm: nn.Module, places: Sequence[_Place]) -> int:
    """How many batches a layer had seen before the step."""
    (copy,) = (place.copy for place in places if place.module is norm and place.name == "num_batches_tracked")
    return 0 if copy is None else int(copy)


def _places(parts: Iterable[nn.Module], copied: Callable[[nn.Module, Tensor], bool]) -> list[_Place]:
    places = []
    for module in (module for part in parts for module in part.modules()):
        for name, tensor in module.named_buffers(recurse=False):
            counter = module.num_batches_tracked if _is_norm(module) else None
            watched = counter if isinstance(counter, Tensor) else tensor
            copy = tensor.clone() if copied(module, tensor) else None
            places.append(_Place(module, name, tensor, watched, watched._version, copy))
    return places


def _is_norm(module: nn.Module) -> bool:
    return isinstance(module, _BatchNorm)


def _is_counter(tensor: Tensor) -> bool:
    return not tensor.is_floating_point()
