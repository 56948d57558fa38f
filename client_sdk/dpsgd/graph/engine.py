"""Trace the graphs of a function, check them, and run passes of real examples through them.

Traces and checks use synthetic examples and random trainable weights, so it does not matter which record or step has
caused one.
"""

from __future__ import annotations

import gc
import math
import weakref
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from ....core.memory import is_out_of_memory
from ...training.batch_types import batch_leaves, map_batch
from ...training.rng import isolated_randomness
from ...training.schedule import Indices
from ..checks.probe import randomize
from ..checks.synthetic import FILLS, imitate, vary
from ..gradients.fallback import hide_loops
from ..gradients.model_state import ModelState
from ..gradients.provenance import list_tensors
from ..loading.failures import release_frames
from ..paths.clipper import trainable_parameters
from ..paths.clipping import full_precision
from ..tracing.nodes import WEIGHTS, Outer, Trace
from ..tracing.randomness import encode_seeds
from ..tracing.shards import Shards
from . import checks
from .call_log import CallLog, Wrap
from .cuda_graphs import CudaGraphs
from .example_graph import Courses, ExampleGraph, Outcomes
from .frozen_outputs import FrozenOutputs
from .program import NUMBERS, Memory, Program
from .tracer import Recording, Tracer, list_outputs

NUM_SLOT_TRIALS = 8
NO_EXAMPLE = "no synthetic example suits the task"
_LOGS = "the model or the loss collects its examples' tensors, as for logging"
_RANKS_DIFFER = "the ranks of the sharded model take different courses through its code"
_MOST_NODES = 1 << 14  # in all graphs of a shape, roughly
_MOST_COPIED = 1 << 16  # values of an outer tensor that a CUDA graph takes as an input, so that it may be replaced


class Traced(Protocol):
    """The code that an engine runs, for training or for evaluation."""

    @property
    def model(self) -> nn.Module: ...
    @property
    def device(self) -> torch.device: ...
    @property
    def trains(self) -> bool: ...
    @property
    def cache(self) -> FrozenOutputs | None: ...
    @property
    def shards(self) -> Shards: ...
    def save_state(self) -> ModelState: ...

    @property
    def open_trial(self) -> Callable[[], AbstractContextManager[None]]:
        """Keeps the server's settings for this round out of a block."""

    def open_trace(self) -> AbstractContextManager[None]:
        """Seed the generators for a call of ``compute``."""

    def compute(self, single: Any, wrap: Wrap) -> Any:
        """Return the results for a batch of one. In training, they are gradients by name, of the wrapped loss."""


class Finish(NamedTuple):
    """The end of a pass, which a CUDA graph includes.

    ``function`` takes the result, which slots are valid, and ``inputs`` on the device. ``key`` identifies it.
    """

    function: Callable[..., Any]
    inputs: Sequence[Tensor]
    key: Hashable


@dataclass(frozen=True, slots=True)
class _Binding:
    """What a graph reads in this step. ``scope`` identifies that of its cached part."""

    outer: Outer
    numbers: tuple[float, ...]
    scope: bytes | None


def _keep(loss: Any) -> Any:
    return loss


class GraphEngine:
    """The graphs of one round. ``Courses`` and ``cuda_graphs`` outlive it.

    The ranks that shard a model must make the same calls, and get the same verdicts.
    """

    def __init__(self, traced: Traced, cuda_graphs: CudaGraphs) -> None:
        self._traced, self._device, self._cuda_graphs = traced, traced.device, cuda_graphs
        self._shards, self._tracer = traced.shards, Tracer(traced.model, traced.device, traced.shards)
        self._traces: dict[ExampleGraph, tuple[CallLog, Outer]] = {}
        self._bindings: dict[ExampleGraph, _Binding] = {}
        self._discovered: set[ExampleGraph] = set()

    def begin_step(self) -> None:
        """Compare each graph with the task's code before its next pass, since Python values may have changed."""
        self._bindings.clear()

    def find(self, courses: Courses, outcomes: Outcomes) -> list[ExampleGraph]:
        """Return the graphs from the first of a shape to the one whose course begins with ``outcomes``.

        Return none if too many courses are as unusual, as when the code reads an ID. Only the outcomes decide that.
        """
        route, key, rank, spread = list[ExampleGraph](), 0, 1.0, 1.0
        while True:
            if (graph := courses.graphs.get(outcomes[:key])) is None:
                graph = courses.graphs[outcomes[:key]] = self._discover(courses.single, outcomes[:key])
                self._discovered.add(graph)
                graph.spread = spread
            route.append(graph)
            pairs = enumerate(zip(outcomes, graph.trace.outcomes, strict=False))
            place = next((place for place, (wanted, found) in pairs if place >= key and wanted != found), None)
            if place is None:
                return route
            rank, spread = rank * (1 + bool(key) + place - key), spread * max(1, abs(outcomes[place]))
            key = place + 1
            if rank * spread * min(route[0].num_nodes, _MOST_NODES // 16) > _MOST_NODES:
                return []

    def check(self, graph: ExampleGraph, size: int) -> str:
        """Return why a graph must not run passes of ``size`` slots, or ""."""
        compiled = graph.compile(size)
        if compiled.obstacle is None:
            with self.open_trial(is_positive=graph.is_positive) as state, hide_loops():
                try:
                    compiled.obstacle = self._find_obstacle(graph, size, state)
                except Exception as error:  # a kernel may reject the slots' shapes, or synthetic values
                    if is_out_of_memory(error):
                        raise
                    compiled.obstacle = f"a pass of the graph raises {type(error).__name__}: {error}"
                    release_frames(error)
        return compiled.obstacle

    def bind(self, graph: ExampleGraph) -> bool:
        """Find the tensors and numbers that a graph reads now. Return False if its operators have changed."""
        if graph not in self._bindings:
            calls, found = self._traces.get(graph, (None, None))
            if calls is None or not calls.matches(partial(self._traced.compute, None)):
                found = self._trace_again(graph)
            if any(self._shards.gather(found is None)) or found is None:
                return False
            cache, numbers = self._traced.cache, tuple(graph.trace.numbers)
            scope = cache and graph.frozen and cache.identify(graph.frozen, found, numbers)
            outer = {buffer: whole.to(self._device, non_blocking=True) for buffer, whole in found.items()}
            self._bindings[graph] = _Binding(outer, numbers, scope or None)
        return True

    def run(
        self, graph: Any, batch_B: Any, seeds: Sequence[int], finish: Finish | None = None
    ) -> tuple[Any, Tensor, Tensor]:
        """Run a pass of a bound graph, without waiting for the device. See ``ExampleGraph.read`` for the results."""
        size, binding = len(seeds), self._bindings[graph]
        if obstacle := self.check(graph, size):
            raise RuntimeError(obstacle)
        own = self._list_inputs(graph, binding, batch_B, seeds)
        program, extras = graph.compile(size).program, [] if finish is None else finish.inputs

        def compute(memory: Memory, others: Sequence[Tensor]) -> tuple[Any, Tensor, Tensor]:
            result, is_valid_B, readings_BK = graph.read(self._execute(program, memory), size)
            is_valid_B, readings_BK = self._shards.join_readings(is_valid_B, readings_BK)
            return finish.function(result, is_valid_B, *others) if finish else result, is_valid_B, readings_BK

        others = [tensor.to(self._device, non_blocking=True) for tensor in extras]
        key = None if program.may_wait or (finish is None and self._traced.trains) else (program, finish and finish.key)
        result, is_valid_B, readings_BK = self._launch(key, graph, binding, compute, own, others)
        return result, is_valid_B.clone(), readings_BK.clone()

    def prepare_trial(self, graph: ExampleGraph, size: int) -> Callable[[], object]:
        """Return a function that runs a pass on copies of the synthetic example. The graph must be bound."""
        binding = self._bindings[graph]
        memory = self._fill(graph, _Binding(binding.outer, binding.numbers, None), [graph.single] * size, [0] * size)
        return lambda: graph.read(graph.compile(size).program.run(memory), size)

    def find_slot_classes(self, graph: ExampleGraph, size: int) -> Indices:
        """Return the slots of a bound graph that round alike. The server's values could hide a difference."""
        binding = self._bindings[graph]

        def prepare(seed: int) -> Memory:
            own = seed + NUM_SLOT_TRIALS * self._shards.rank  # equal terms would hide the order of a collective's sum
            random = _Binding(checks.substitute_outer(graph.trace, binding.outer, own), binding.numbers, None)
            single = vary(graph.single, "wide" if seed % 2 else "unit", seed)
            return self._fill(graph, random, [single] * size, [seed] * size)

        with hide_loops(), full_precision(self._device):
            trials = (partial(prepare, seed) for seed in range(NUM_SLOT_TRIALS))
            first = graph.num_conditions + self._traced.trains
            return checks.find_slot_classes(graph.compile(size).program, trials, first, self._shards)

    def _trace_again(self, graph: ExampleGraph) -> Outer | None:
        """Update a graph's real numbers and return its outer tensors, unless its operators have changed."""
        expected, calls, shards = graph.trace, CallLog(), self._shards
        self._traces.pop(graph, None)
        if expected.obstacle and not expected.outcomes:  # all examples run alone, but the next round tries again
            return {} if graph in self._discovered or expected.obstacle == _LOGS else None  # a trace would be logged
        state = self._traced.save_state()
        wrap = _keep if shards.is_sharded else calls.record  # a log has no stand-ins for DTensors
        recording = replace(self._trace(graph.single, 0, expected.outcomes, state, expected, wrap), values=None)
        trace = recording.trace
        if not expected.obstacle and any(shards.gather(any(one() is not None for one in recording.storages))):
            self._trace(graph.single, 0, expected.outcomes, state)  # it replaces the latest values, but not a log
            if _is_any_alive(recording.storages):
                calls = CallLog()  # a logged result, such as a grad_fn, may be what holds them
                if _is_any_alive(recording.storages):
                    return None
        if expected.obstacle:  # only its conditions count
            return recording.outer if trace.conditions[: len(expected.conditions)] == expected.conditions else None
        if trace.obstacle or not _has_same_end(recording, graph):
            return None
        expected.numbers = trace.numbers
        logged = {one() for one in recording.trained} - {None, *(one() for one in recording.storages)}  # as a penalty
        if not (shards.is_sharded or trace.writes_state or trace.reads_state or logged):
            self._traces[graph] = calls, recording.outer  # the calls then tell the rest
        return recording.outer

    def _execute(self, program: Program, memory: Memory) -> list[Tensor]:
        with self._shards.open_pass(memory) as own:
            return program.run(own)

    def _launch(
        self,
        key: Hashable,
        graph: ExampleGraph,
        binding: _Binding,
        compute: Callable[[Memory, Sequence[Tensor]], Any],
        own: Memory,
        others: Sequence[Tensor] = (),
    ) -> Any:
        fixed: Memory = {NUMBERS: binding.numbers, **binding.outer}
        with full_precision(self._device):
            if key is None or self._device.type != "cuda" or not own or self._shards.is_sharded:
                return compute(fixed | own, others)
            sources, outer = graph.trace.sources, binding.outer.items()
            own = own | {b: whole for b, whole in outer if not sources[b] & WEIGHTS and len(whole) <= _MOST_COPIED}
            state = binding.numbers, *(whole.data_ptr() for buffer, whole in outer if buffer not in own)

            def call(inputs: list[Tensor]) -> Any:
                return compute(fixed | dict(zip(own, inputs, strict=False)), inputs[len(own) :])

            return self._cuda_graphs.run(key, state, call, [*own.values(), *others])

    def _list_inputs(self, graph: ExampleGraph, binding: _Binding, batch_B: Any, seeds: Sequence[int]) -> Memory:
        """Return the examples' tensors on the device, with the outputs of the frozen layers if those are cached."""
        leaves = dict(zip(graph.trace.inputs, [encode_seeds(seeds), *list_tensors(batch_leaves(batch_B))], strict=True))
        needed, frozen, cache = graph.compile(len(seeds)).program.needed, graph.frozen, self._traced.cache
        memory = {}
        if frozen is not None and cache is not None:

            def encode(rows: Memory) -> list[Tensor]:
                own = {buffer: row.to(self._device, copy=True, non_blocking=True) for buffer, row in rows.items()}
                key = None if frozen.program.may_wait else frozen.program
                outputs = self._launch(key, graph, binding, lambda memory, _: frozen.program.run(memory), own)
                return [values.clone() for values in outputs]

            inputs = {buffer: leaf for buffer, leaf in leaves.items() if buffer in frozen.program.needed}
            memory = dict(zip(frozen.buffers, cache.fetch(binding.scope, inputs, encode), strict=True))
        memory = {buffer: values for buffer, values in (leaves | memory).items() if buffer in needed}
        return {buffer: values.to(self._device, non_blocking=True) for buffer, values in memory.items()}

    def _fill(self, graph: ExampleGraph, binding: _Binding, singles: Sequence[Any], seeds: Sequence[int]) -> Memory:
        batch_B = map_batch(lambda *leaves: torch.stack(leaves) if isinstance(leaves[0], Tensor) else None, *singles)
        return {NUMBERS: binding.numbers, **binding.outer, **self._list_inputs(graph, binding, batch_B, seeds)}

    def _discover(self, template: Any, outcomes: Outcomes) -> ExampleGraph:
        """Trace the first synthetic example that has finite results, or else the one that gets furthest."""
        build, failed = partial(self._build, outcomes=outcomes), []
        for is_positive in (False, True):  # some weights have a domain, as a standard deviation does
            with self.open_trial(is_positive=is_positive) as state:
                for fill in FILLS:
                    graph = build(imitate(template, fill, 0), state=state, is_positive=is_positive)
                    if not graph.trace.obstacle:
                        return graph
                    failed.append(graph)
                    if "synthetic" not in graph.trace.obstacle and not graph.trace.outcomes[len(outcomes) :]:
                        return graph  # other values would meet the same obstacle
        return max(failed, key=lambda one: ("synthetic" not in one.trace.obstacle, len(one.trace.outcomes)))

    def _build(self, single: Any, *, outcomes: Outcomes, state: ModelState, is_positive: bool) -> ExampleGraph:
        traced, recording = self._traced, self._trace(single, 0, outcomes, state)
        if not recording.trace.obstacle:
            # A training loss may be NaN where its gradient is not.
            is_finite = checks.is_finite(list(recording.values.values())[1:] if traced.trains else recording.values[0])
            recording.trace.obstacle = "" if is_finite else NO_EXAMPLE
        if not self._agree(recording.trace):
            kept, outcomes = recording.storages, recording.trace.outcomes
            del recording
            # The first call may have filled a cache of the task's, which is an outer tensor from now on.
            recording = self._trace(single, 0, outcomes, state)
            if _is_any_alive(kept):
                recording.trace.obstacle = _LOGS
            self._agree(recording.trace)
        min_frozen = traced.cache.parts.min_weights if traced.cache else None
        graph = ExampleGraph(recording.trace, single, self._device, trains=traced.trains, min_frozen=min_frozen)
        graph.is_positive, graph.num_nodes = is_positive, max(self._shards.gather(len(recording.trace.nodes)))
        return graph

    def _agree(self, trace: Trace) -> str:
        """Give a trace the same obstacle and conditions on all ranks, and return the obstacle."""
        trace.obstacle = self._shards.agree(trace.obstacle)
        if self._shards.differ([one.value for one in trace.conditions]):
            trace.obstacle = _RANKS_DIFFER
            trace.conditions.clear()
        return trace.obstacle

    def _find_obstacle(self, graph: ExampleGraph, size: int, state: ModelState) -> str:
        """Trace two examples, and compare one with its slot in a pass, also beside bad neighbours."""
        expected, other = graph.trace, _change_values(graph.single)
        constants = self._trace(other, 1, expected.outcomes, state).describe()
        recording = self._trace(graph.single, 0, expected.outcomes, state)
        has_other_constants = not expected.obstacle and recording.describe() != constants
        if any(self._shards.gather(recording.trace.nodes != expected.nodes or has_other_constants)):
            return "the model or the loss makes other calls for another example, or reads its values outside PyTorch"
        outer = {buffer: whole.to(self._device) for buffer, whole in recording.outer.items()}
        binding, program = _Binding(outer, tuple(recording.trace.numbers), None), graph.compile(size).program
        if self._shards.differ((program.list_collectives(), program.looped, graph.num_conditions)):
            return _RANKS_DIFFER
        tolerance, summaries = checks.find_tolerance(expected), list[list[Tensor]]()
        for neighbour in (other, _spoil_values(other))[:size]:
            singles = [neighbour if slot % 2 else graph.single for slot in range(size)]
            with full_precision(self._device), suppress(Exception) if summaries and program.looped else nullcontext():
                outputs = self._execute(program, self._fill(graph, binding, singles, range(size)))
                is_compared = not summaries and not expected.obstacle
                summaries.append(checks.summarise_rows(outputs))
                if is_compared and not self._matches(
                    graph, binding, graph.read(outputs, size)[0], recording.values, size
                ):
                    return "the graph does not give the results that an example has alone"
                del outputs
        if not all(self._shards.gather(checks.keeps_even_rows(summaries[0], summaries[-1], tolerance))):
            return "this machine's kernels mix the examples of a pass"
        return ""

    def _matches(self, graph: ExampleGraph, binding: _Binding, found: Any, expected: Any, size: int) -> bool:
        """Compare with autograd. A deep network can amplify the rounding of other kernels, which one slot avoids."""
        tolerance, matches = checks.find_tolerance(graph.trace), partial(checks.matches, shards=self._shards)
        if matches(found, expected, size, tolerance):
            return True
        outputs = self._execute(graph.compile(1).program, self._fill(graph, binding, [graph.single], [0]))
        return matches(graph.read(outputs, 1)[0], expected, 1, tolerance) and matches(
            found, expected, size, 4 * tolerance
        )

    def _trace(
        self,
        single: Any,
        seed: int,
        outcomes: Outcomes,
        state: ModelState,
        expected: Trace | None = None,
        wrap: Wrap = _keep,
    ) -> Recording:
        try:
            with self._traced.open_trace(), self._shards.open_trace():
                recording = self._tracer.trace(
                    partial(self._traced.compute, wrap=wrap), single, seed, outcomes, expected
                )
            recording.trace.writes_state |= not state.is_intact()
            return recording
        finally:
            state.restore()

    @contextmanager
    def open_trial(self, *, is_positive: bool = False) -> Iterator[ModelState]:
        """Give the model random trainable weights, and yield the state to which each pass returns."""
        traced = self._traced
        with isolated_randomness(0, self._device), traced.open_trial():
            saved = traced.save_state()
            try:
                randomize(trainable_parameters(traced.model), self._device, is_positive=is_positive)
                yield traced.save_state()
                saved.verify()
            finally:
                saved.restore()


def _is_any_alive(storages: Sequence[weakref.ref[torch.UntypedStorage]]) -> bool:
    if any(storage() is not None for storage in storages):
        gc.collect()  # a reference cycle is not a log
    return any(storage() is not None for storage in storages)


def _has_same_end(recording: Recording, graph: ExampleGraph) -> bool:
    trace, expected = recording.trace, graph.trace
    views = ([output.view for output in list_outputs(one.result)] for one in (trace, expected))
    return len(trace.nodes) == len(expected.nodes) and next(views) == next(views)


def _change_values(single: Any) -> Any:
    """Return an example that differs in every tensor, so that a value which has bypassed the recorder shows."""

    def change(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf
        if leaf.is_floating_point() or leaf.is_complex():
            return 0.1 + 0.8 * leaf.flatten().roll(1).view(leaf.shape)
        return ~leaf if leaf.dtype == torch.bool else torch.where(leaf == 1, 0, leaf + 1).to(leaf.dtype)

    return map_batch(change, single)


def _spoil_values(single: Any) -> Any:
    def spoil(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf
        return torch.full_like(leaf, math.nan) if leaf.is_floating_point() else leaf.long().sub(3).to(leaf.dtype)

    return map_batch(spoil, single)
