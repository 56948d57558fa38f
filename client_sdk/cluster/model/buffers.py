"""Synchronise buffers across replicas, as if one process had run all micro-batches in order.

For each batch, BatchNorm applies the affine map r → a·r + b to a running statistic r, where a = 1 − momentum and b is
momentum times the batch's statistic. Replicas start a step with the same r and run contiguous ranges of micro-batches,
so their maps compose in replica order.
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
class _BufferRecord:
    """A buffer's earlier state, used to detect and undo changes.

    torch does not increment the version counter of BatchNorm statistics, so their ``watched`` tensor is the batch
    counter.
    """

    module: nn.Module
    name: str
    tensor: Tensor
    watched: Tensor
    version: int
    copy: Tensor | None

    @property
    def current(self) -> Tensor:
        return getattr(self.module, self.name)  # type: ignore[no-any-return]

    @property
    def changed(self) -> bool:
        return self.current is not self.tensor or self.watched._version != self.version


class RunningStatistics:
    """Synchroniser for the buffers that a training step changes.

    BatchNorm statistics are composed exactly. Other floating-point buffers are averaged over the replicas that changed
    them, and integer buffers receive the sum of all replicas' increments.
    """

    def __init__(self, parts: Sequence[nn.Module], mesh: Mesh) -> None:
        self._parts, self._group, self._num_replicas = parts, mesh.dp_group, mesh.layout.dp
        self._before: list[_BufferRecord] = []

    def begin(self) -> None:
        """Record the buffers at the start of a step."""
        if self._num_replicas > 1:
            self._before = _record_buffers(self._parts, lambda module, tensor: _is_norm(module) or _is_counter(tensor))

    @torch.no_grad()
    def finish(self, *, idle: bool) -> None:
        """Synchronise the buffers after the forward passes. ``idle`` means that this replica had no examples."""
        changes = self._find_changed(idle)
        changed = [record for record, _ in changes]
        if not changed:
            return
        current = [record.current for record in changed]
        flat = torch.cat([tensor.reshape(-1).double() for tensor in current])
        gathered = [torch.empty_like(flat) for _ in range(self._num_replicas)]
        dist.all_gather(gathered, flat, group=self._group)
        # Compose on the CPU, since reading each counter from the device would force a synchronisation.
        sizes = [tensor.numel() for tensor in current]
        per_replica = [torch.split(replica.cpu(), sizes) for replica in gathered]
        after = {
            (record.module, record.name): [values[index].view(record.tensor.shape) for values in per_replica]
            for index, record in enumerate(changed)
        }
        for record, replicas in changes:
            values = after[record.module, record.name]
            old = torch.zeros(()) if record.copy is None else record.copy.cpu()
            if isinstance(record.module, _BatchNorm) and record.name != "num_batches_tracked":
                counts = [int(count) for count in after[record.module, "num_batches_tracked"]]
                result = _compose_updates(
                    record.module.momentum, old.double(), values, counts, _count_before(record.module, changed)
                )
            elif _is_counter(record.tensor):
                result = old + sum((value - old for value in values), torch.zeros(()))
            else:
                result = torch.stack(
                    [value for value, took_part in zip(values, replicas, strict=True) if took_part]
                ).mean(0)
            record.current.copy_(result)

    def _find_changed(self, idle: bool) -> list[tuple[_BufferRecord, tuple[bool, ...]]]:
        """List the changed buffers with one flag per replica. Collective; all replicas get the same list."""
        norms = [record for record in self._before if _is_norm(record.module)]
        others = [record for record in self._before if not _is_norm(record.module)]
        changed = [(record, (True,) * self._num_replicas) for record in norms if record.module.training]
        if others:
            local_flags = torch.tensor(
                [record.changed and not idle for record in others], device=others[0].current.device
            ).byte()
            gathered = [torch.empty_like(local_flags) for _ in range(self._num_replicas)]
            dist.all_gather(gathered, local_flags, group=self._group)
            replicas = torch.stack(gathered).bool().T.tolist()
            changed += [(record, tuple(flags)) for record, flags in zip(others, replicas, strict=True) if any(flags)]
        return changed


@contextmanager
def preserve_buffers(*modules: nn.Module) -> Iterator[None]:
    """Restore the modules' buffers on exit."""
    before = _record_buffers(modules, lambda _module, _tensor: True)
    try:
        yield
    finally:
        for record in before:
            if record.changed and record.copy is not None:
                # Bypass autograd's version check: it saves the statistics, but the backward pass never reads them.
                record.tensor.data.copy_(record.copy)
                setattr(record.module, record.name, record.tensor)


def _compose_updates(
    momentum: float | None, r: Tensor, after: Sequence[Tensor], counts: Sequence[int], seen: int
) -> Tensor:
    """Compose the replicas' updates to the running statistic ``r``.

    On replica i, the batch count went from ``seen`` to ``counts[i]`` and the statistic from ``r`` to ``after[i]``.
    """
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


def _count_before(norm: nn.Module, records: Sequence[_BufferRecord]) -> int:
    """Return the layer's batch count before the step."""
    (copy,) = (record.copy for record in records if record.module is norm and record.name == "num_batches_tracked")
    return 0 if copy is None else int(copy)


def _record_buffers(
    parts: Iterable[nn.Module], should_copy: Callable[[nn.Module, Tensor], bool]
) -> list[_BufferRecord]:
    records = []
    for module in (module for part in parts for module in part.modules()):
        for name, tensor in module.named_buffers(recurse=False):
            counter = module.num_batches_tracked if _is_norm(module) else None
            watched = counter if isinstance(counter, Tensor) else tensor
            copy = tensor.clone() if should_copy(module, tensor) else None
            records.append(_BufferRecord(module, name, tensor, watched, watched._version, copy))
    return records


def _is_norm(module: nn.Module) -> bool:
    return isinstance(module, _BatchNorm)


def _is_counter(tensor: Tensor) -> bool:
    return not tensor.is_floating_point()
