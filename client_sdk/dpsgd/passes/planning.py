"""Choose the path and the number of slots for the examples of each shape.

The choice follows from the shape, the model's structure and buffers, the free memory and public settings. Trials use
synthetic examples and random weights, so it does not matter which record or step has caused one.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import nn

from ...config.devices.memory import free_bytes
from ...training.rng import isolated_randomness
from ..checks.digests import UncacheableError, describe_settings, hash_batch, hash_module
from ..checks.metadata import strip_metadata
from ..checks.path_trial import BATCHED, LOOP, VMAP
from ..checks.synthetic import FILLS, Fill, can_synthesize, describe_schema, describe_shapes, imitate, vary
from ..gradients.fallback import hide_loops
from ..gradients.model_state import ModelState
from ..gradients.substitutes import substitute_values
from ..loading.failures import release_frames
from ..loading.sampling import MicroBatch
from ..vmap.stacks import stack
from .fixed import FixedPass, PassPlan, Stack, fill_pass, fill_passes
from .meter import CostMeter
from .slot_check import Trial, find_slot_classes
from .slots import VECTOR, bound_sample, choose_size, count_collisions, round_size

_GPU_SHARE, _HOST_SHARE = 0.5, 0.25  # of the free memory; a fragmented heap can be twice as large as its tensors
_NUM_CHECKS = 8  # passes that compare the slots; they run once as many have been lost to collisions
_REPLAY_SPEED = 3  # at which a recorded pass calls its operators
_LEAST_OVERHEAD = 0.5  # of a pass, in examples; with less, a group of a rare shape would not pay even for its trial
_MOST_MODELS = 4  # whose trials are kept


class Passes(Protocol):
    """The passes of training or of evaluation. See ``TrainingPasses``."""

    @property
    def model(self) -> nn.Module: ...
    @property
    def device(self) -> torch.device: ...
    @property
    def trains(self) -> bool: ...
    @property
    def cache(self) -> object: ...
    def save_state(self) -> ModelState: ...
    def open_trial(self) -> AbstractContextManager[None]: ...
    def find_logging(self, single: Any, state: ModelState) -> str | None: ...
    def choose_path(self, single: Any, fill: Fill, state: ModelState) -> str: ...
    def ignores_metadata(self, single: Any, fill: Fill) -> bool: ...
    def prepare_trial(self, part: MicroBatch) -> Trial: ...


class Demand(NamedTuple):
    """The public facts about a sample.

    Attributes:
        expected: Its mean number of examples in this process.
        largest: The most that it can have.
        limit: The most slots that the site allows.
        has_one_shape: Whether the collate function requires all examples to have one shape.
    """

    expected: float
    largest: int
    limit: int
    has_one_shape: bool

    def fit(self, size: float) -> int:
        """Return a number of slots near ``size`` that the sample can use."""
        needed = round_size(min(bound_sample(self.expected), self.largest), is_bound=True)
        if self.has_one_shape and VECTOR <= size < needed:  # a whole number of passes holds most samples
            size = round_size(needed / round(needed / size), is_bound=True)
        return min(round_size(size), needed, self.limit)


@dataclass(slots=True)
class _Shape:
    """The outcome of a shape's trials.

    Attributes:
        path: None until a group would pay for its trial.
        single: A synthetic batch of one that suits the task, with the ``fill`` and the sign of the weights that it had.
        cost: That of a pass with two slots.
        slot_bytes: The memory of each further slot, if that had to be measured.
        ignored: Whether the task ignores the metadata of examples that have this shape without it, by their schema.
    """

    path: str | None = LOOP
    single: Any = None
    fill: Fill = FILLS[0]
    is_positive: bool = False
    cost: CostMeter | None = None
    slot_bytes: float | None = None
    plans: dict[Demand, PassPlan] = field(default_factory=dict)
    ignored: dict[Hashable, bool] = field(default_factory=dict)


@dataclass(slots=True)
class _Findings:
    budget: float
    shapes: dict[Hashable, _Shape] = field(default_factory=dict)


class Planner:
    """Gives all shapes one path and size. That suits a sharded model, whose ranks could not try a shape alone."""

    def __init__(self, path: str = LOOP) -> None:
        self._path = path

    def plan(self, single: Any, demand: Demand) -> PassPlan:
        """Return the plan for the examples that have the shapes of a batch of one."""
        if not demand.has_one_shape or describe_shapes(single) is None:
            return PassPlan()
        return PassPlan(self._path, demand.fit(max(2, demand.expected / 4)))  # few slots waste little to collisions

    def may_strip(self, single: Any, demand: Demand) -> bool:  # noqa: ARG002
        """Return whether a batch of one can share a pass only without its metadata, and then keeps its gradient."""
        return False

    def fill(self, plan: PassPlan, examples: Stack) -> Iterator[FixedPass]:
        """Return the passes for all examples of a stack."""
        return fill_passes(plan, examples, np.arange(len(examples.members)), plan.size, may_move=True)


class TrialPlanner(Planner):
    """Tries each shape once. Create it before DP-SGD adds its hooks to the model.

    Args:
        passes: Runs the model.
        memo: Keeps the results for later rounds.
        variant: Tells rounds apart whose passes differ otherwise.
        num_processes: Those that may share the host's memory.
    """

    def __init__(self, passes: Passes, memo: dict[bytes, Any], variant: object = None, num_processes: int = 1) -> None:
        super().__init__()
        self._passes = passes
        digest = None
        with suppress(UncacheableError):
            settings = describe_settings(), repr(variant), passes.trains, passes.cache is None, torch.get_num_threads()
            digest = hash_batch([hash_module(passes.model, parameters=False), settings, passes.device])
        findings = memo.pop(digest or b"", None) or _Findings(_find_budget(passes.device, num_processes))
        self._findings: _Findings = findings
        if digest is not None:
            memo[digest] = findings
        for stale in list(memo)[:-_MOST_MODELS]:
            del memo[stale]

    def plan(self, single: Any, demand: Demand) -> PassPlan:
        key = describe_shapes(single)
        if key is None or demand.fit(math.inf) == 1:
            return PassPlan()
        key = key, demand.has_one_shape
        shape = self._findings.shapes.get(key)
        if shape is None:
            shape = self._findings.shapes[key] = self._find_example(single, has_one_shape=demand.has_one_shape)
        if demand not in shape.plans:
            if shape.path is None and (shape.cost is None or self._choose_size(shape, demand).size > 1):
                self._choose_path(shape)
            shape.plans[demand] = self._choose_size(shape, demand)
        return shape.plans[demand]

    def may_strip(self, single: Any, demand: Demand) -> bool:
        if describe_shapes(single) is not None or not can_synthesize(single):
            return False
        plain, schema = strip_metadata(single), describe_schema(single)
        if self.plan(plain, demand).size == 1:
            return False
        shape = self._findings.shapes[describe_shapes(plain), demand.has_one_shape]
        if schema not in shape.ignored:
            with self._open_trial(0, is_positive=shape.is_positive):
                shape.ignored[schema] = self._passes.ignores_metadata(single, shape.fill)
        return shape.ignored[schema]

    def fill(self, plan: PassPlan, examples: Stack) -> Iterator[FixedPass]:
        lost = plan.num_surplus + count_collisions(examples.draws, plan.size) if plan.checked is None else 0
        if plan.path == VMAP and lost >= _NUM_CHECKS:
            fills = [plan.fill] * (_NUM_CHECKS - 4) + ["ones", "ones", "wide", "wide"]  # each may take another course
            plan.checked = find_slot_classes(
                plan.size, (partial(self._compare, plan, *one) for one in enumerate(fills))
            )
        return super().fill(plan, examples)

    def _find_example(self, template: Any, *, has_one_shape: bool) -> _Shape:
        # A single example has a gradient for every weight, which a group does not store.
        gradient_bytes = self._passes.trains * sum(p.nbytes for p in self._passes.model.parameters() if p.requires_grad)
        for is_positive in (False, True):  # some weights have a domain, as a standard deviation does
            with self._open_trial(0, is_positive=is_positive) as state:
                for fill in FILLS:
                    single = imitate(template, fill, 0)
                    alone = self._measure(Stack(stack([single]), [0], [0]).take_single(0), state)
                    if alone is None:
                        continue
                    if 2 * (alone.peak_bytes - gradient_bytes) > self._findings.budget:
                        return _Shape()
                    if not has_one_shape and alone.calls + alone.weights < _LEAST_OVERHEAD * alone.work:
                        return _Shape()
                    cost = None  # a pass under vmap could end between two entries of a log
                    if self._passes.find_logging(single, state) is None:
                        cost = self._measure(_copy_example(PassPlan(VMAP), single, 2), state)
                    return _Shape(None, single, fill, is_positive, cost)
        return _Shape()

    def _choose_path(self, shape: _Shape) -> None:
        with self._open_trial(0, is_positive=shape.is_positive) as state:
            shape.path = self._passes.choose_path(shape.single, shape.fill, state)
            if shape.path == BATCHED:
                shape.cost = self._measure(_copy_example(PassPlan(BATCHED), shape.single, 2), state)

    def _measure(self, part: MicroBatch, state: ModelState) -> CostMeter | None:
        """Return the cost of a pass, or None unless it has finite results."""
        try:
            run = self._passes.prepare_trial(part)
            with CostMeter(self._passes.device) as meter:
                results = run(lambda _group: None)
            meter.add_weights(self._passes.model, trains=self._passes.trains, is_cached=self._passes.cache is not None)
            return meter if all(values.isfinite().all() for values in results) else None
        except Exception as error:  # noqa: BLE001  (the task may reject synthetic values)
            release_frames(error)
            return None
        finally:
            state.restore()

    def _choose_size(self, shape: _Shape, demand: Demand) -> PassPlan:
        cost = shape.cost
        if cost is None or shape.path == LOOP:
            return PassPlan()
        is_replayable = shape.path != BATCHED and self._passes.device.type == "cpu" and self._passes.cache is None
        is_replayable &= self._passes.trains
        ratio = (cost.calls / (_REPLAY_SPEED if is_replayable else 1) + cost.weights) / max(1, cost.work / 2)
        size = demand.fit(choose_size(demand.expected, ratio, has_one_shape=demand.has_one_shape))
        size = self._fit_memory(shape, cost.peak_bytes, size)
        may_replay = is_replayable and 4 * cost.calls > cost.weights + size * cost.work / 2
        return PassPlan(shape.path or LOOP, size, shape.single, shape.fill, may_replay)

    def _fit_memory(self, shape: _Shape, pair_bytes: int, size: int) -> int:
        """Return a size whose pass fits. Part of its memory, such as autocast's weights, does not grow with it."""
        budget = self._findings.budget
        if shape.slot_bytes is None and pair_bytes <= budget < size * pair_bytes / 2:
            with self._open_trial(0, is_positive=shape.is_positive) as state:
                larger = self._measure(_copy_example(PassPlan(shape.path or VMAP), shape.single, 4), state)
            shape.slot_bytes = (larger.peak_bytes - pair_bytes) / 2 if larger else pair_bytes / 2
        while size > 1 and pair_bytes + (size - 2) * (shape.slot_bytes or pair_bytes / 2) > budget:
            size = round_size(size / 2)
        return size

    @contextmanager
    def _compare(self, plan: PassPlan, seed: int, fill: Fill) -> Iterator[Trial]:
        """Yield a pass with one example in all slots. The server's buffers could hide a difference, so they change."""
        single = vary(plan.single, fill, seed) if fill == plan.fill else imitate(plan.single, fill, seed)
        # A call that rejects a synthetic value runs once per example, which says nothing about the speed of a step.
        with self._open_trial(seed, buffers=True), hide_loops():
            yield self._passes.prepare_trial(_copy_example(plan, single, plan.size))

    @contextmanager
    def _open_trial(self, seed: int, *, buffers: bool = False, is_positive: bool = False) -> Iterator[ModelState]:
        passes = self._passes
        tensors = [*passes.model.named_parameters(), *(passes.model.named_buffers() if buffers else ())]
        with (
            isolated_randomness(0, passes.device),
            warnings.catch_warnings(action="ignore"),
            passes.open_trial(),
            substitute_values(tensors, seed, is_positive=is_positive),
        ):
            state = passes.save_state()
            try:
                yield state
            finally:
                state.restore()


def _copy_example(plan: PassPlan, single: Any, size: int) -> FixedPass:
    rows = np.zeros(size, np.int64)
    return fill_pass(plan, Stack(stack([single]), [0], [0]), rows, np.arange(size), size)


def _find_budget(device: torch.device, num_processes: int) -> float:
    """Return the bytes for one pass. They are a power of two, so that small changes of the free memory do not count."""
    share = _GPU_SHARE if device.type == "cuda" else _HOST_SHARE / num_processes
    return float(2 ** math.floor(math.log2(max(1, share * free_bytes(device)))))
