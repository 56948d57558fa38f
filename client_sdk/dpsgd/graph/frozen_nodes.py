"""Separate the nodes of a graph that depend on no trainable weight or random number."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from ..tracing.nodes import (
    EXAMPLE,
    FROZEN,
    OTHER,
    RANDOM,
    TRAINED,
    Node,
    Number,
    Trace,
    View,
    keep_needed,
    map_views,
    spread_sources,
)
from .program import Program

_MOST_HASHED = 4096  # values of a tensor from outside the model, such as the mean of each channel
_CHANGING = TRAINED | RANDOM


@dataclass(frozen=True, slots=True)
class FrozenNodes:
    """The frozen part of a graph.

    Attributes:
        program: Computes its outputs for one example, which therefore rounds alike whether or not it is stored.
        buffers: Those of the outputs, which the rest of the graph is given.
        digest: Identifies the nodes.
        outer: The sources of the outer buffers that they read.
        numbers: The places of their real numbers.
    """

    program: Program
    buffers: Sequence[int]
    digest: bytes
    outer: dict[int, int]
    numbers: Sequence[int]


def split_frozen(
    trace: Trace, nodes: Sequence[Node], outputs: Sequence[View], min_weights: float, device: torch.device
) -> tuple[FrozenNodes, list[Node], list[View]] | None:
    """Return the frozen part, the other nodes and their outputs, or None if it has fewer than ``min_weights``."""
    nodes = keep_needed(nodes, {view.buffer for view in outputs})
    sources = _find_sources(trace, nodes)
    cached = {buffer for buffer, bits in sources.items() if bits & EXAMPLE and not bits & _CHANGING}
    layers = [node for node in nodes if not cached.isdisjoint(node.list_targets())]
    weights = {view for node in layers if "embedding" not in node.name for view in node.list_operands()}
    if sum(view.count_spanned() for view in weights if sources.get(view.buffer, 0) & ~OTHER == FROZEN) < min_weights:
        return None
    rest = [node for node in nodes if cached.isdisjoint(node.list_targets())]
    computed = {buffer for node in layers for buffer in node.list_targets()}
    read = dict.fromkeys([*(view for node in rest for view in node.list_operands()), *outputs])
    copies, buffers = dict[View, View](), []
    for buffer in dict.fromkeys(view.buffer for view in read if view.buffer in computed):
        views = [view for view in read if view.buffer == buffer]
        if sum(math.prod(view.shape) for view in views) >= trace.layouts[buffer].count_spanned():
            buffers.append(buffer)
            continue
        for view in views:  # a classifier, for example, reads only the first token
            stride = tuple(math.prod(view.shape[dim + 1 :]) for dim in range(len(view.shape)))
            copies[view] = View(len(trace.layouts), view.shape, stride, 0, view.dtype)
            trace.layouts.append(copies[view])
            buffers.append(copies[view].buffer)
    frozen = [node for node in nodes if not any(sources[buffer] & _CHANGING for buffer in node.list_targets())]
    frozen += [Node(torch.ops.aten.clone.default, (view,), {}, (copy,)) for view, copy in copies.items()]
    wholes = [View(one, (trace.layouts[one].count_spanned(),), (1,), 0, trace.layouts[one].dtype) for one in buffers]
    program = Program(trace, frozen, wholes, 1, device)
    used = [instruction.node for instruction in program.instructions]
    outer = {b: bits for b, bits in trace.sources.items() if b in program.needed and b not in trace.inputs}
    arguments = (value for node in used for value in (*node.args, *node.kwargs.values()))
    flat = (one for value in arguments for one in (value if type(value) is tuple else [value]))
    numbers = [one.index for one in flat if isinstance(one, Number)]
    part = FrozenNodes(program, buffers, hashlib.sha256(repr((used, wholes)).encode()).digest(), outer, numbers)

    def rename(view: View) -> View:
        return copies.get(view, view)

    rest = [node._replace(args=map_views(rename, node.args), kwargs=map_views(rename, node.kwargs)) for node in rest]
    return part, rest, list(map(rename, outputs))


def _find_sources(trace: Trace, nodes: Sequence[Node]) -> dict[int, int]:
    """Return the sources of each buffer. Those that the cache must end before count as trained."""
    given = dict(trace.sources)
    last_writes = {buffer: at for at, node in enumerate(nodes) for buffer in node.writes}
    while True:
        sources, ends = spread_sources(nodes, given), set[int]()
        for at, node in enumerate(nodes):
            operands = {view.buffer: sources.get(view.buffer, 0) for view in node.list_operands()}
            targets = node.list_targets()
            if any(sources[buffer] & _CHANGING for buffer in targets):
                # It runs after all frozen nodes, so it cannot read what one of them overwrites.
                ends.update(buffer for buffer in operands if last_writes.get(buffer, 0) > at)
                ends.update(targets)
                continue
            # A tensor from outside the model may change in each round, as the centre of the automatic settings does.
            foreign = [buffer for buffer, bits in operands.items() if bits & OTHER and not bits & (EXAMPLE | FROZEN)]
            follows_layers = any(bits & EXAMPLE and bits & FROZEN for bits in operands.values())
            if any(follows_layers or trace.layouts[one].count_spanned() > _MOST_HASHED for one in foreign):
                ends.update(targets)
        ends = {buffer for buffer in ends if not sources.get(buffer, 0) & _CHANGING}
        if not ends:
            return sources
        given |= {buffer: given.get(buffer, 0) | TRAINED for buffer in ends}
