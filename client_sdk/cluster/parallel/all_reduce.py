"""Sums gradients over replicas, whichever of them got any. DDP would stop where a step's loss does not reach a weight,
hides weights' names under tensor parallelism, and knows no pipelines, whose backward passes have an own order."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from .gradient_norm import redistribute_gradients, to_local

BUCKET_BYTES = 25 << 20
MAX_IN_FLIGHT = 2  # buckets on their way, unless backward passes fill more of them than have arrived


class GradientReducer:
    """Sums the gradients of replicas in buckets, each as soon as the last backward passes have filled it.

    Every bucket ends with a count of the replicas in which each of its parameters got a gradient, so that one that got
    none anywhere has none afterwards, as in a single process.

    Args:
        parameters: those that are trained, in an order that is the same in all replicas.
        group: this rank's counterparts in all replicas.
        wire: the dtype that is summed in; None: each gradient's own.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], group: dist.ProcessGroup, wire: torch.dtype | None) -> None:
        self._group, self._wire = group, wire
        # The last layer's gradients are ready first.
        self._buckets = _buckets(list(reversed(parameters)))
        self._bucket_of = {parameter: number for number, bucket in enumerate(self._buckets) for parameter in bucket}
        self._sent: deque[tuple[list[nn.Parameter], Tensor, dist.Work]] = deque()
        self._begin()
        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(self._filled)  # type: ignore[no-untyped-call]

    def arm(self, parameters: Iterable[nn.Parameter] | None = None) -> None:
        """The next backward pass is the step's last for these, or for all: buckets may be sent as it fills them."""
        self._armed.update(self._bucket_of if parameters is None else parameters)

    def mark_ready(self, parameters: Iterable[nn.Parameter]) -> None:
        """These have got all the gradient that they get in this step, which may be none."""
        for parameter in parameters:
            self._final(parameter)

    def finish(self) -> None:
        """Send what was not sent, wait for all, and put the sums in place; few buckets are held at once."""
        while self._num_sent < len(self._buckets) or self._sent:
            if self._num_sent < len(self._buckets) and len(self._sent) < MAX_IN_FLIGHT:
                self._send_next()
            else:
                self._take_next()
        self._begin()

    def _begin(self) -> None:
        self._num_sent = 0
        self._armed: set[nn.Parameter] = set()
        self._open = set(self._bucket_of)
        self._missing = [len(bucket) for bucket in self._buckets]

    def _filled(self, parameter: nn.Parameter) -> None:
        if parameter in self._armed:
            self._final(parameter)

    def _final(self, parameter: nn.Parameter) -> None:
        if parameter not in self._open:
            return
        self._open.remove(parameter)
        self._missing[self._bucket_of[parameter]] -= 1
        # In the buckets' order: replicas that fill them in another order must not send them in another.
        while self._num_sent < len(self._buckets) and not self._missing[self._num_sent]:
            self._send_next()
            while len(self._sent) > MAX_IN_FLIGHT and self._sent[0][-1].is_completed():
                self._take_next()

    @torch.no_grad()
    def _send_next(self) -> None:
        bucket = self._buckets[self._num_sent]
        self._num_sent += 1
        redistribute_gradients(bucket)
        pieces = [to_local(p.grad) if p.grad is not None else torch.zeros_like(to_local(p)) for p in bucket]
        counts = torch.tensor([float(p.grad is not None) for p in bucket], dtype=pieces[0].dtype)
        flat = torch.cat([*(piece.reshape(-1) for piece in pieces), counts.to(pieces[0].device)])
        if self._wire is not None:
            flat = flat.to(self._wire)
        work = cast("dist.Work", dist.all_reduce(flat, group=self._group, async_op=True))
        self._sent.append((bucket, flat, work))

    @torch.no_grad()
    def _take_next(self) -> None:
        bucket, flat, work = self._sent.popleft()
        work.wait()
        sizes = [to_local(p).numel() for p in bucket]
        *sums, counts = torch.split(flat, [*sizes, len(bucket)])
        for place, (parameter, total) in enumerate(zip(bucket, sums, strict=True)):
            if parameter.grad is None:
                if not float(counts[place]):
                    continue
                parameter.grad = torch.zeros_like(parameter)
            piece = to_local(parameter.grad)
            piece.copy_(total.view(piece.shape))


def _buckets(parameters: Sequence[nn.Parameter]) -> list[list[nn.Parameter]]:
    """Neighbours of one dtype, about ``BUCKET_BYTES`` together."""
    buckets: list[list[nn.Parameter]] = []
    filled = 0
    for parameter in parameters:
        piece = to_local(parameter)
        if not buckets or filled >= BUCKET_BYTES or buckets[-1][0].dtype != parameter.dtype:
            buckets.append([])
            filled = 0
        buckets[-1].append(parameter)
        filled += piece.numel() * piece.element_size()
    return buckets
