"""Run a forward pass without the calls that its trace lists.

A skipped call returns the kept tensor if there is one, and otherwise a placeholder that has only a shape. If the pass
departs from the trace and reads a placeholder, the skipped calls run after all, so the result is still right.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ...training.batch_types import map_batch
from ..gradients.provenance import Origin, Provenance
from ..vmap.group import get_group, unobserved
from .encoders import FrozenParts
from .recording import Output, Step, Trace
from .tracing import Call, Source, Tracer, list_distinct


class Replay(Tracer):
    """Replays a trace for one example, a group under ``vmap``, or a batch of ``size`` examples.

    ``kept`` holds the trace's tensors by digest, with one row per example. The pass may write to them.
    """

    def __init__(self, parts: FrozenParts, trace: Trace, kept: Mapping[bytes, Tensor], size: int) -> None:
        super().__init__(parts)
        self._remaining = dict(trace.steps)
        self._kept = kept
        self._size = size
        self._provenance = Provenance(size, ()) if size > 1 else None
        self._skipped: list[tuple[Call, list[Tensor]]] = []  # keeps the IDs below in use
        self._placeholders: set[int] = set()
        self._replacements: dict[int, Tensor] = {}
        self._has_departed = False

    @property
    def is_complete(self) -> bool:
        """Whether the pass has followed the whole trace."""
        return not self._remaining and not self._has_departed

    def read_metadata(self, call: Call) -> Any:
        return self._substitute(call).run()

    def handle(self, call: Call) -> Any:
        call = self._substitute(call)
        inputs = list_distinct(call.arguments)
        is_following = bool(self._remaining) and not self._has_departed
        source = None
        if is_following:
            with unobserved():
                source = self._identify(call, follows_frozen=not self._placeholders.isdisjoint(map(id, inputs)))
                if source and source.digest in self._remaining:
                    result = self._skip(call, inputs, source, self._remaining[source.digest])
                    if result is not None:
                        return result
        if call.module is not None:
            return call.run()
        if not self._placeholders.isdisjoint(map(id, inputs)):
            self._run_skipped()
            return self._substitute(call).run()
        result = call.run()
        if is_following:
            with unobserved():
                self._keeps_rows(call, inputs, list_distinct(result))
                self._mark_result(call, result, source)
        return result

    def _skip(self, call: Call, inputs: Sequence[Tensor], source: Source, step: Step) -> Any:
        """Return the stand-in for a call's result, or None if its rows are not in the order of the examples."""
        digests = [source.select(number).digest for number in range(len(step.outputs))]
        tensors = list(map(self._build_output, digests, step.outputs))
        if not self._keeps_rows(call, inputs, tensors):
            return None
        for digest, output, tensor in zip(digests, step.outputs, tensors, strict=True):
            if digest not in self._kept:
                self._placeholders.add(id(tensor))
            if output.input is not None:  # the caller of an in-place operation may ignore its result
                self._replacements[id(inputs[output.input])] = tensor
        self._mark(tensors, source)
        self._skipped.append((call.map(lambda leaf: leaf), tensors))  # the caller may change its lists
        del self._remaining[source.digest]
        return map_batch(lambda number: None if number is None else tensors[number], step.template)

    def _build_output(self, digest: bytes, output: Output) -> Tensor:
        if digest not in self._kept:
            shape = [*(self._size * length for length in output.shape[:1]), *output.shape[1:]]
            fill = math.nan if output.dtype.is_floating_point else 0
            return torch.full((), fill, dtype=output.dtype, device=output.device).expand(shape)
        values_B = self._kept[digest].to(output.device, non_blocking=True)
        if group := get_group():
            return group.wrap(values_B)
        return values_B.flatten(0, 1) if self._size > 1 else values_B[0]

    def _keeps_rows(self, call: Call, inputs: Sequence[Tensor], outputs: list[Tensor]) -> bool:
        """Follow the order of a batch's rows through a call, and return whether it is still that of the examples."""
        provenance = self._provenance
        if provenance is None:
            return True
        provenance.record(call.name, *call.arguments, inputs, list(map(provenance.origin, inputs)), outputs)
        return Origin.REORDERED not in map(provenance.origin, outputs)

    def _run_skipped(self) -> None:
        self._has_departed = True
        computed: dict[int, Tensor] = {}
        for call, tensors in self._skipped:
            result = call.map(lambda leaf: computed.get(id(leaf), leaf)).run()
            computed.update(zip(map(id, tensors), list_distinct(result), strict=True))
        self._replacements = {key: computed[key] for key in self._placeholders} | self._replacements
        self._placeholders.clear()

    def _substitute(self, call: Call) -> Call:
        while self._replacements and any(id(one) in self._replacements for one in list_distinct(call.arguments)):
            call = call.map(lambda leaf: self._replacements.get(id(leaf), leaf))
        return call
