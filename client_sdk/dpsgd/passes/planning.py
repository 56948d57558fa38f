"""Choose the path and the number of slots for the examples of each shape.

The choice follows from the shape, the model's structure and frozen values, the free memory and public settings. Trials
use synthetic examples and random trainable weights, so it does not matter which record or step has caused one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from ....core.memory import is_out_of_memory
from ....errors import FoedusError
from ...config.devices.memory import free_bytes
from ...training.schedule import Indices
from ..checks.digests import UncacheableError, describe_settings, hash_batch, hash_module
from ..checks.metadata import strip_metadata
from ..checks.synthetic import FILLS, can_synthesize, describe_schema, describe_shapes, imitate
from ..graph.cuda_graphs import CudaGraphs
from ..graph.engine import NUM_SLOT_TRIALS, GraphEngine, Traced
from ..graph.example_graph import Courses, ExampleGraph, Outcomes
from ..loading.failures import log_path, release_frames
from ..loading.sampling import BATCHED, GRAPH, LOOP
from .fixed import FixedPass, PassPlan, Route, Stack
from .meter import CostMeter
from .slots import Demand, count_collisions

_USES_METADATA = "the model or the loss uses a tensor subclass or values other than plain, dense tensors"
_GPU_SHARE, _HOST_SHARE = 0.5, 0.25  # of the free memory; a fragmented heap can be twice as large as its tensors
_LEAST_OVERHEAD = 0.5  # of a pass, in examples; with less, a pass of a rare shape would not pay even for its checks
_MOST_MODELS = 4  # whose trials are kept

SetAside = Callable[[Stack, Sequence[int]], None]  # receives the rows that have to run alone
Prepare = Callable[[int], Callable[[], object]]  # returns a function that runs a synthetic pass of a given size


class Passes(Traced, Protocol):
    """The passes of training or of evaluation. See ``TrainingPasses``."""

    def try_batches(self, single: Any) -> Prepare | None:
        """Return the trial of the batched path, or None if examples like this one cannot take it."""

    def ignores_metadata(self, single: Any) -> bool:
        """Return whether examples like this one may run as plain tensors."""


@dataclass(slots=True)
class _Shape:
    """The trials of a shape. ``ignored`` says by schema whether the task ignores the metadata of its examples."""

    courses: Courses
    plans: dict[Demand, PassPlan] = field(default_factory=dict)
    costs: dict[tuple[str, int], CostMeter | None] = field(default_factory=dict)
    ignored: dict[Hashable, bool] = field(default_factory=dict)


@dataclass(slots=True)
class _Findings:
    budget: float
    cuda_graphs: CudaGraphs
    shapes: dict[Hashable, _Shape] = field(default_factory=dict)
    reported: set[tuple[str, str]] = field(default_factory=set)


class Planner:
    """Gives all shapes batched passes of one size. That suits ranks which could not try a shape alone."""

    def plan(self, single: Any, demand: Demand) -> PassPlan:
        """Return the plan for the examples that have the shapes of a batch of one."""
        size = demand.fit(max(2, demand.expected / 4))  # few slots waste little to collisions
        if not demand.has_one_shape or describe_shapes(single) is None or size == 1:
            return PassPlan()
        return PassPlan(BATCHED, size)

    def may_strip(self, single: Any, demand: Demand) -> bool:  # noqa: ARG002
        """Return whether a batch of one can share a pass only without its metadata, and then keeps its gradient."""
        return False

    def fill(self, plan: PassPlan, examples: Stack, set_aside: SetAside) -> Iterator[FixedPass]:  # noqa: ARG002
        """Return the passes for all examples of a stack."""
        return Route(plan, examples).fill(np.arange(len(examples.members)), plan.size)

    def redirect(self, set_aside: SetAside) -> Iterator[FixedPass]:  # noqa: ARG002
        """Yield further passes for the examples that have failed a condition of their graph."""
        return iter(())


class TrialPlanner(Planner):
    """Tries each shape once. Create it before DP-SGD adds its hooks to the model.

    Args:
        passes: Runs the model.
        memo: Keeps the results for later rounds.
        variant: Tells rounds apart whose passes differ otherwise.
        base: A digest of the frozen weights. Without it, they are hashed.
        num_processes: Those that may share the host's memory.
    """

    def __init__(
        self, passes: Passes, memo: dict[bytes, Any], variant: object = None, base: bytes = b"", num_processes: int = 1
    ) -> None:
        self.passes, digest = passes, None
        with suppress(UncacheableError):
            weights = (one.detach() for one in passes.model.parameters() if not one.requires_grad)
            frozen = base or [passes.shards.get_local(one).cpu() for one in weights]
            settings = describe_settings(), repr(variant), passes.trains, passes.cache is None, torch.get_num_threads()
            digest = hash_batch([hash_module(passes.model, parameters=False), frozen, settings, passes.device])
        digests = passes.shards.gather(digest or b"")
        digest = b"".join(digests) if all(digests) else None
        findings: _Findings | None = memo.pop(digest or b"", None)
        if any(passes.shards.gather(findings is None)) or findings is None:
            for older in memo.values():  # those of an earlier round of this kind would only hold memory
                older.cuda_graphs.clear()
            budget = _find_budget(passes.device, num_processes)
            findings = _Findings(budget, CudaGraphs(budget / 4))
        if digest is not None:
            memo[digest] = findings
        for stale in list(memo)[:-_MOST_MODELS]:
            del memo[stale]
        self._findings, self.engine = findings, GraphEngine(passes, findings.cuda_graphs)
        self._finished: list[tuple[FixedPass, Tensor]] = []

    def plan(self, single: Any, demand: Demand) -> PassPlan:
        key = describe_shapes(single)
        if key is None:
            return self._report(PassPlan(reason=_USES_METADATA))
        if demand.fit(math.inf) == 1 and self.passes.cache is None:
            return PassPlan()
        if key not in self._findings.shapes:
            self._findings.shapes[key] = _Shape(Courses(imitate(single, FILLS[0], 0)))
        shape = self._findings.shapes[key]
        if demand not in shape.plans:
            shape.plans[demand] = self._report(self._choose_plan(shape, demand))
        return shape.plans[demand]

    def may_strip(self, single: Any, demand: Demand) -> bool:
        if describe_shapes(single) is not None or not can_synthesize(single):
            return False
        plain, schema = strip_metadata(single), describe_schema(single)
        if self.plan(plain, demand).path == LOOP:
            return False
        ignored = self._findings.shapes[describe_shapes(plain)].ignored
        if schema not in ignored:
            with self.engine.open_trial():
                ignored[schema] = self.passes.ignores_metadata(single)
        return ignored[schema]

    def fill(self, plan: PassPlan, examples: Stack, set_aside: SetAside) -> Iterator[FixedPass]:
        if plan.courses is None:
            return super().fill(plan, examples, set_aside)
        return self._send(Route(plan, examples), np.arange(len(examples.members)), plan.courses.start, set_aside)

    def note(self, part: FixedPass, readings_BK: Tensor) -> None:
        """Keep the readings of a pass whose valid slots have been counted."""
        self._finished.append((replace(part, batch=None), readings_BK))

    def redirect(self, set_aside: SetAside) -> Iterator[FixedPass]:
        while self._finished:
            finished, self._finished = self._finished, []
            waiting: dict[tuple[int, Outcomes], tuple[Route, list[int]]] = {}
            readings = _copy_to_host([readings_BK for _, readings_BK in finished])
            for (part, _), readings_BK in zip(finished, readings, strict=True):
                route, graph = part.route, part.route.graph
                assert graph is not None  # noqa: S101  (only a graph has readings)
                routes = graph.route(readings_BK.double().numpy()[part.slots])
                graph.num_examples += part.size - sum(map(len, routes.values()))
                for outcomes, places in routes.items():
                    rows = part.rows[places].tolist()
                    if outcomes is None or len(outcomes) <= route.num_known:
                        set_aside(route.stack, rows)
                    else:
                        following = Route(route.plan, route.stack, None, len(outcomes))
                        waiting.setdefault((id(route.stack), outcomes), (following, []))[1].extend(rows)
            for (_, outcomes), (route, rows) in waiting.items():
                yield from self._send(route, np.array(rows), outcomes, set_aside)

    def _send(self, route: Route, rows: Indices, outcomes: Outcomes, set_aside: SetAside) -> Iterator[FixedPass]:
        """Return the passes of the graph whose course begins with ``outcomes``."""
        courses, size = route.plan.courses, route.plan.size
        assert courses is not None  # noqa: S101  (the caller has checked it)
        if (graph := self._prepare(courses, size, outcomes, route.num_known)) is None:
            set_aside(route.stack, rows.tolist())
            return iter(())
        compiled = graph.compile(size := graph.fit(size))
        if compiled.classes is None:
            compiled.num_surplus += count_collisions(route.stack.draws[rows], size)
            if compiled.num_surplus >= NUM_SLOT_TRIALS:
                self._classify(graph, size)
        return replace(route, graph=graph).fill(rows, size)

    def _prepare(self, courses: Courses, size: int, outcomes: Outcomes, num_known: int) -> ExampleGraph | None:
        with self._note_failure():
            return self._find_graph(courses, size, outcomes, num_known)
        return None  # type: ignore[unreachable]

    def _find_graph(self, courses: Courses, size: int, outcomes: Outcomes, num_known: int) -> ExampleGraph | None:
        graphs = self.engine.find(courses, outcomes)
        if graphs and not self.engine.bind(graphs[-1]):
            courses.graphs.clear()
            courses.start, outcomes = (), outcomes[:num_known]
            graphs = self.engine.find(courses, outcomes)
        if not graphs or (graphs[-1].trace.obstacle and len(graphs[-1].trace.outcomes) <= len(outcomes)):
            return None
        graph = graphs[-1]
        if not self.engine.bind(graph) or self.engine.check(graph, graph.fit(size)):
            return None
        # The start must not change where an example ends, as an obstacle or an operator that raises could.
        others = [one.compile(one.fit(size)) for one in graphs]
        may_start = graph.fit(size) == size and not graph.trace.obstacle
        may_start = may_start and all(one.obstacle == "" and not one.program.looped for one in others)
        if may_start and graph.num_examples > self.engine.find(courses, courses.start)[-1].num_examples:
            courses.start = outcomes
        return graph

    def _classify(self, graph: ExampleGraph, size: int) -> None:
        graph.compile(size).classes = np.arange(size)
        with self._note_failure():
            graph.compile(size).classes = self.engine.find_slot_classes(graph, size)

    def _choose_plan(self, shape: _Shape, demand: Demand) -> PassPlan:
        plan, is_slow, is_positive = None, True, False
        with self._note_failure() as reasons:
            (graph,) = self.engine.find(shape.courses, ())
            is_positive, obstacle = graph.is_positive, graph.trace.obstacle
            plan = PassPlan(reason=obstacle) if obstacle else self._plan_graph(shape, graph, demand)
            is_slow = bool(
                plan.reason or (plan.courses and not graph.frozen and graph.compile(plan.size).program.looped)
            )
        plan = plan or PassPlan(reason=reasons[0])
        if is_slow and demand.fit(math.inf) > 1:
            with self._note_failure(), self.engine.open_trial(is_positive=is_positive):
                prepare = self.passes.try_batches(shape.courses.single)
                if prepare and (size := self._choose_size(shape, BATCHED, prepare, demand)) > 1:
                    return PassPlan(BATCHED, size, reason=plan.reason)
        return plan

    def _plan_graph(self, shape: _Shape, graph: ExampleGraph, demand: Demand) -> PassPlan:
        if not self.engine.bind(graph):
            return PassPlan(reason="the model or the loss makes other calls each time")
        size = self._choose_size(shape, GRAPH, partial(self.engine.prepare_trial, graph), demand)
        if size == 1 and graph.frozen is None:
            return PassPlan(reason="" if shape.costs.get((GRAPH, 2), True) else self.engine.check(graph, 2))
        while size > 2 and not self._fits(graph, size):
            size = max(2, size // 2)
        obstacle = self.engine.check(graph, size)
        return PassPlan(reason=obstacle) if obstacle else PassPlan(GRAPH, size, shape.courses)

    def _fits(self, graph: ExampleGraph, size: int) -> bool:
        try:
            self.engine.check(graph, size)
        except Exception as error:  # noqa: BLE001  (a check raises only if it runs out of memory)
            release_frames(error)
            return False
        return True

    def _choose_size(self, shape: _Shape, path: str, prepare: Prepare, demand: Demand) -> int:
        """Return the cheapest size that fits. Part of a pass's memory, such as autocast's weights, does not grow."""

        def measure(size: int) -> CostMeter | None:
            if (path, size) not in shape.costs:
                shape.costs[path, size] = self._measure(path, partial(prepare, size))
            return shape.costs[path, size]

        def is_too_large(cost: CostMeter, size: int) -> bool:
            is_light = cost.calls + cost.weights >= _LEAST_OVERHEAD * cost.work / size
            return cost.peak_bytes > budget or not (is_light or demand.has_one_shape)

        budget = self._findings.budget
        if demand.fit(math.inf) == 1 or (path == GRAPH and (alone := measure(1)) and is_too_large(alone, 1)):
            return 1  # Linux would kill a process whose trial of two examples exhausts the memory
        if (pair := measure(2)) is None or is_too_large(pair, 2):
            return 1
        ratio = (pair.calls + pair.weights) / max(1, pair.work / 2)
        size = demand.choose_size(ratio, math.inf, self.passes.device.type)
        if size * pair.peak_bytes / 2 <= budget:
            return size
        larger = measure(4) if 2 * pair.peak_bytes <= budget else None
        slot_bytes = max(1, (larger.peak_bytes - pair.peak_bytes) / 2 if larger else pair.peak_bytes / 2)
        return demand.choose_size(ratio, 2 + (budget - pair.peak_bytes) / slot_bytes, self.passes.device.type)

    def _measure(self, path: str, prepare: Callable[[], Callable[[], object]]) -> CostMeter | None:
        passes = self.passes
        try:
            run = prepare()
            meter = CostMeter(passes.device, is_graph=path == GRAPH)
            with meter:
                run()
        except Exception as error:  # noqa: BLE001  (the task may reject synthetic values)
            release_frames(error)
            return None
        meter.add_weights(passes.model, trains=passes.trains, is_cached=passes.cache is not None)
        return meter

    def _report(self, plan: PassPlan) -> PassPlan:
        if self.passes.trains and (plan.path, plan.reason) not in self._findings.reported:
            self._findings.reported.add((plan.path, plan.reason))
            log_path(plan.path, plan.reason)
        return plan

    @contextmanager
    def _note_failure(self) -> Iterator[list[str]]:
        """Collect a trial's error instead of failing the step, which would reveal the record that has caused it."""
        reasons: list[str] = []
        try:
            yield reasons
        except FoedusError:
            raise
        except Exception as error:  # the examples can still run alone
            if self.passes.shards.is_sharded and is_out_of_memory(error):  # other ranks wait in a collective
                raise
            release_frames(error)
            reasons.append(f"its trial raises {type(error).__name__}: {error}")


def _copy_to_host(tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    """Copy tensors of any dtypes with one wait for their device."""
    if tensors[0].is_cpu:
        return tensors
    joined = torch.cat([one.flatten().view(torch.uint8) for one in tensors]).cpu()
    parts = torch.split(joined, [one.nbytes for one in tensors])
    return [part.clone().view(one.dtype).view(one.shape) for part, one in zip(parts, tensors, strict=True)]


def _find_budget(device: torch.device, num_processes: int) -> float:
    """Return the bytes for one pass. They are a power of two, so that small changes of the free memory do not count."""
    share = _GPU_SHARE if device.type == "cuda" else _HOST_SHARE / num_processes
    return float(2 ** math.floor(math.log2(max(1, share * free_bytes(device)))))
