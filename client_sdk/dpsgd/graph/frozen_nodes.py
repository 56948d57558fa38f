"""Separate the nodes of a graph that depend on no trainable weight or random number."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import or_

import torch

from ..encoder_cache.encoders import MOST_HASHED
from ..tracing.nodes import (
    CHANGING,
    EXAMPLE,
    FROZEN,
    OTHER,
    TRAINED,
    Node,
    Number,
    Trace,
    View,
    is_cacheable,
    keep_needed,
    map_views,
    spread_sources,
)
from .program import Program


@dataclass(frozen=True, slots=True)
class FrozenNodes:
    """The frozen part of a graph.

    Attributes:
        program: Computes its outputs for one example, which therefore rounds alike whether or not it is stored.
        buffers: Those of the outputs, which the rest of the graph is given.
        digest: Identifies the nodes.
        outer: The outer buffers that they read.
        numbers: The places of their real numbers.
    """

    program: Program
    buffers: Sequence[int]
    digest: bytes
    outer: Sequence[int]
    numbers: Sequence[int]


def split_frozen(
    trace: Trace, nodes: Sequence[Node], outputs: Sequence[View], min_weights: float, device: torch.device
) -> tuple[FrozenNodes, list[Node], list[View]] | None:
    """Return the frozen part, the other nodes and their outputs, or None if it has fewer than ``min_weights``."""
    nodes, outputs = _copy_before_writes(trace, keep_needed(nodes, {view.buffer for view in outputs}), outputs)
    sources = _find_sources(trace, nodes)
    cached = {buffer for buffer, bits in sources.items() if is_cacheable(bits)}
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
    frozen = [node for node in nodes if not any(sources[buffer] & CHANGING for buffer in node.list_targets())]
    frozen += [Node(torch.ops.aten.clone.default, (view,), {}, (copy,)) for view, copy in copies.items()]
    wholes = [View(one, (trace.layouts[one].count_spanned(),), (1,), 0, trace.layouts[one].dtype) for one in buffers]
    program = Program(trace, frozen, wholes, 1, device)
    used = [instruction.node for instruction in program.instructions]
    outer = [buffer for buffer in trace.sources if buffer in program.needed and buffer not in trace.inputs]
    arguments = (value for node in used for value in (*node.args, *node.kwargs.values()))
    flat = (one for value in arguments for one in (value if type(value) is tuple else [value]))
    numbers = [one.index for one in flat if isinstance(one, Number)]
    part = FrozenNodes(program, buffers, hashlib.sha256(repr((used, wholes)).encode()).digest(), outer, numbers)

    def rename(view: View) -> View:
        return copies.get(view, view)

    return part, [_rename_operands(rename, node) for node in rest], list(map(rename, outputs))


def _copy_before_writes(trace: Trace, nodes: Sequence[Node], outputs: Sequence[View]) -> tuple[list[Node], list[View]]:
    """Let a node that changes a frozen layer's output, as dropout in place does, write to a copy of it."""
    sources, copies, kept = dict(trace.sources), dict[int, int](), list[Node]()

    def rename(view: View) -> View:
        return view._replace(buffer=copies.get(view.buffer, view.buffer))

    for node in nodes:
        joined = reduce(or_, (sources.get(rename(view).buffer, 0) for view in node.list_operands()), 0)
        for buffer in node.writes if joined & CHANGING else ():
            if buffer not in copies and is_cacheable(sources.get(buffer, 0)):
                copies[buffer], layout = len(trace.layouts), trace.layouts[buffer]
                trace.layouts.append(rename(layout))
                kept.append(Node(torch.ops.aten.clone.default, (layout,), {}, (rename(layout),)))
        node = _rename_operands(rename, node)._replace(writes=tuple(copies.get(one, one) for one in node.writes))
        sources.update((buffer, joined) for buffer in node.list_targets())
        kept.append(node)
    return kept, list(map(rename, outputs))


def _rename_operands(rename: Callable[[View], View], node: Node) -> Node:
    return node._replace(args=map_views(rename, node.args), kwargs=map_views(rename, node.kwargs))


def _find_sources(trace: Trace, nodes: Sequence[Node]) -> dict[int, int]:
    """Return the sources of each buffer. Those that the cache must end before count as trained."""
    given = dict(trace.sources)
    last_writes = {buffer: at for at, node in enumerate(nodes) for buffer in node.writes}
    while True:
        sources, ends = spread_sources(nodes, given), set[int]()
        later = (node for node in nodes if any(sources[buffer] & CHANGING for buffer in node.list_targets()))
        read = (view for node in later for view in node.list_operands())
        whole = {view.buffer for view in read if math.prod(view.shape) >= trace.layouts[view.buffer].count_spanned()}
        for at, node in enumerate(nodes):
            operands = {view.buffer: sources.get(view.buffer, 0) for view in node.list_operands()}
            targets = node.list_targets()
            if any(sources[buffer] & CHANGING for buffer in targets):
                # It runs after all frozen nodes, so it cannot read what one of them overwrites.
                ends.update(
                    one for one, bits in operands.items() if is_cacheable(bits) and last_writes.get(one, 0) > at
                )
                ends.update(targets)
                continue
            inputs = {buffer for buffer, bits in operands.items() if is_cacheable(bits)}
            if inputs and not node.writes and inputs <= whole and whole.issuperset(targets):
                ends.update(targets)  # its inputs are stored anyway, as those of a layer with LoRA are
            # A tensor from outside the model may change in each round, as the centre of the automatic settings does.
            foreign = [buffer for buffer, bits in operands.items() if bits & OTHER and not bits & (EXAMPLE | FROZEN)]
            follows_layers = any(bits & EXAMPLE and bits & FROZEN for bits in operands.values())
            if any(follows_layers or trace.layouts[one].count_spanned() > MOST_HASHED for one in foreign):
                ends.update(targets)
        ends = {buffer for buffer in ends if not sources.get(buffer, 0) & CHANGING}
        if not ends:
            return sources
        given |= {buffer: given.get(buffer, 0) | TRAINED for buffer in ends}
