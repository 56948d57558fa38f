"""Bucketed gradient all-reduce for replicated data parallelism.

DDP is not used because it stalls on parameters that the loss does not reach, hides parameter names under tensor
parallelism, and does not follow the backward order of pipeline schedules.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterable, Sequence
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from .compression import compress_gradients
from .gradient_norm import redistribute_gradients, to_local

BUCKET_BYTES = 25 << 20
MAX_IN_FLIGHT = 2  # soft limit on pending buckets; the backward pass exceeds it rather than blocking


class GradientReducer:
    """Reducer that sums gradients across replicas in buckets, overlapped with the last backward pass.

    A parameter unused on all replicas keeps ``grad = None``, as in a single process. The replicas find these with one
    all-reduce on the host, so the reducer never waits for a GPU. Its hooks are removed when it is garbage collected.

    Args:
        parameters: Trainable parameters, in the same order on all replicas.
        group: Data-parallel process group.
        wire: Reduction dtype. None uses each gradient's dtype.

    Attributes:
        compress: Reduce float32 gradients in bfloat16. All replicas must change it between the same two steps.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], group: dist.ProcessGroup, wire: torch.dtype | None) -> None:
        self._group, self._wire = group, wire
        self.compress = False
        # The last layer's gradients are ready first.
        self._buckets = _make_buckets(list(reversed(parameters)))
        self._bucket_of = {parameter: number for number, bucket in enumerate(self._buckets) for parameter in bucket}
        self._in_flight: deque[tuple[list[nn.Parameter], Tensor, dist.Work]] = deque()
        self._reset()
        # The garbage collector cannot see through these hooks, so a strong reference would leak the model of each job.
        reducer = weakref.proxy(self)
        for parameter in parameters:
            hook = parameter.register_post_accumulate_grad_hook(lambda p: reducer._on_gradient(p))  # type: ignore[no-untyped-call]
            weakref.finalize(self, hook.remove)

    def arm(self, parameters: Iterable[nn.Parameter] | None = None) -> None:
        """Mark the next backward pass as the step's last for ``parameters`` (default: all), so it may send buckets."""
        self._armed.update(self._bucket_of if parameters is None else parameters)

    def mark_ready(self, parameters: Iterable[nn.Parameter]) -> None:
        """Mark the parameters' gradients as final for this step, even if they have none."""
        for parameter in parameters:
            self._mark_final(parameter)

    def finish(self) -> None:
        """Reduce the remaining buckets, a few at a time, and write the sums to ``grad``."""
        while self._num_sent < len(self._buckets):
            if len(self._in_flight) < MAX_IN_FLIGHT:
                self._send_next()
            else:
                self._receive_next()
        used = torch.tensor([parameter not in self._absent for parameter in self._bucket_of], dtype=torch.uint8)
        work = cast("dist.Work", dist.all_reduce(used, dist.ReduceOp.MAX, group=self._group, async_op=True))
        while self._in_flight:
            self._receive_next()
        work.wait()
        for parameter, is_used in zip(self._bucket_of, used.tolist(), strict=True):
            if is_used and parameter in self._absent:
                parameter.grad = self._absent[parameter]
        self._reset()

    def _reset(self) -> None:
        self._num_sent = 0
        self._armed: set[nn.Parameter] = set()
        self._absent: dict[nn.Parameter, Tensor] = {}  # stand-ins for the gradients that this replica lacks
        self._pending = set(self._bucket_of)
        self._missing = [len(bucket) for bucket in self._buckets]

    def _on_gradient(self, parameter: nn.Parameter) -> None:
        if parameter in self._armed:
            self._mark_final(parameter)

    def _mark_final(self, parameter: nn.Parameter) -> None:
        if parameter not in self._pending:
            return
        self._pending.remove(parameter)
        self._missing[self._bucket_of[parameter]] -= 1
        # Replicas may fill buckets in different orders, but must send them in the same order.
        while self._num_sent < len(self._buckets) and not self._missing[self._num_sent]:
            self._send_next()
            while len(self._in_flight) > MAX_IN_FLIGHT and self._in_flight[0][-1].is_completed():
                self._receive_next()

    @torch.no_grad()
    def _send_next(self) -> None:
        bucket = self._buckets[self._num_sent]
        self._num_sent += 1
        redistribute_gradients(bucket)
        self._absent |= {p: torch.zeros_like(p) for p in bucket if p.grad is None}
        flat = torch.cat([shard.reshape(-1) for shard in self._list_shards(bucket)])
        if self._wire is not None:
            flat = flat.to(self._wire)
        elif self.compress:
            flat = compress_gradients(flat)
        work = cast("dist.Work", dist.all_reduce(flat, group=self._group, async_op=True))
        self._in_flight.append((bucket, flat, work))

    @torch.no_grad()
    def _receive_next(self) -> None:
        bucket, flat, work = self._in_flight.popleft()
        work.wait()
        shards = self._list_shards(bucket)
        for shard, total in zip(shards, flat.split_with_sizes([shard.numel() for shard in shards]), strict=True):
            shard.copy_(total.view(shard.shape))

    def _list_shards(self, bucket: Sequence[nn.Parameter]) -> list[Tensor]:
        return [to_local(cast("Tensor", self._absent.get(parameter, parameter.grad))) for parameter in bucket]


def _make_buckets(parameters: Sequence[nn.Parameter]) -> list[list[nn.Parameter]]:
    """Group adjacent parameters of the same dtype into buckets of about ``BUCKET_BYTES``."""
    buckets: list[list[nn.Parameter]] = []
    filled = 0
    for parameter in parameters:
        shard = to_local(parameter)
        if not buckets or filled >= BUCKET_BYTES or buckets[-1][0].dtype != parameter.dtype:
            buckets.append([])
            filled = 0
        buckets[-1].append(parameter)
        filled += shard.numel() * shard.element_size()
    return buckets
