"""Replay a recorded pass under ``vmap``, which saves most of a small model's step.

A pass is recorded on synthetic examples, and used only if it gives every bit of an ordinary pass on other ones. It
therefore does not matter which records have caused a recording, or whether a pass is replayed.

Before each replay, the task's code runs on one synthetic example. Any change in what it calls ends the replays.
"""

from __future__ import annotations

import copy
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ...training.batch_types import batch_leaves, map_batch
from ...training.rng import isolated_randomness
from ..checks.synthetic import vary
from ..gradients.fallback import watch_loops
from ..gradients.per_sample_gradients import PerSampleGradient, list_factors, replace_factors
from ..loading.failures import release_frames
from ..vmap.randomness import encode_seeds
from ..vmap.stacks import stack
from .call_trace import CallTrace
from .fixed import FixedPass, PassPlan, ReplayError, Stack, fill_pass
from .graph import Graph, GraphRecorder, UnrecordableError
from .training import TrainingPasses

Gradients = Mapping[str, PerSampleGradient]

_PATIENCE = 6  # passes; a recording takes about as long
_MOST_FAILURES = 3  # beyond the replays that have succeeded


@dataclass(frozen=True, slots=True)
class _Recording:
    """``constants`` has the outer tensors that each pass builds anew, as ``from_numpy`` does, by their place."""

    calls: list[Hashable]
    constants: Mapping[int, Tensor]
    course: Hashable
    graph: Graph
    templates: Gradients

    def matches(self, trace: CallTrace) -> bool:
        """Return whether the task's code still computes the recorded function."""
        if trace.calls != self.calls:
            return False
        return all(torch.equal(trace.outer[place], values) for place, values in self.constants.items())


@dataclass(slots=True)
class _History:
    recording: _Recording | None = None
    num_passes: int = 0
    patience: int = _PATIENCE
    credit: int = _MOST_FAILURES


class Replayer:
    """Replays the passes of one model."""

    def __init__(self, passes: TrainingPasses) -> None:
        self._passes = passes
        self._names = {id(parameter): name for name, parameter in passes.model.named_parameters()}

    def replay(self, part: FixedPass) -> Gradients | None:
        """Return a pass's gradients, or None if it has no recording.

        Raises:
            ReplayError: the pass has to run as usual, from a restored model.
        """
        plan = part.plan
        if not (plan.may_replay and part.may_replay and part.num_slots == plan.size):
            return None
        history = plan.replay = plan.replay or _History()
        if history.recording is None:
            history.num_passes += 1
            if history.num_passes < history.patience:
                return None
            history.patience *= 8
            history.recording, history.credit = self._try_recording(plan), _MOST_FAILURES
        recording = history.recording
        if recording is None:
            return None
        part.require_checked(recording.course)
        try:
            trace = self._trace(plan)
            if not recording.matches(trace):
                history.credit = 0
                raise UnrecordableError("the task's code has changed its calls")
            gradients = _run(recording, trace, part)
        except Exception as error:
            history.credit -= 1
            if history.credit < 0:
                history.recording, history.num_passes = None, 0
            raise ReplayError from error
        history.credit += 1
        return gradients

    def _trace(self, plan: PassPlan) -> CallTrace:
        trace, losses = CallTrace(self._names), self._passes.losses
        each = losses.example_losses and trace.wrap(losses.example_losses)
        single = map_batch(lambda leaf: leaf.clone() if isinstance(leaf, Tensor) else copy.copy(leaf), plan.single)
        self._passes.runner.forward(replace(losses, loss=trace.wrap(losses.loss), example_losses=each), single, 1)
        return trace

    def _try_recording(self, plan: PassPlan) -> _Recording | None:
        state = self._passes.save_state()
        try:
            with isolated_randomness(0, self._passes.device), watch_loops() as looped:
                first = self._trace(plan)
                state.restore()
                trace = self._trace(plan)
                state.restore()
                pairs = enumerate(zip(first.outer, trace.outer, strict=True))
                constants = {place: one.detach().clone() for place, (one, other) in pairs if one is not other}
                recording = self._record(trace, constants, _synthesize_pass(plan, 1))
                state.restore()
                expected, _ = self._passes.capture(_synthesize_pass(plan, 2))
                state.restore()
                trace = self._trace(plan)
                found = _run(recording, trace, _synthesize_pass(plan, 2))
            if not looped and recording.matches(trace) and _is_equal(found, expected):
                return recording
        except Exception as error:  # noqa: BLE001  (the task may reject synthetic values)
            release_frames(error)
        finally:
            state.restore()
        return None

    def _record(self, trace: CallTrace, constants: Mapping[int, Tensor], part: FixedPass) -> _Recording:
        inputs = _list_inputs(part)
        with GraphRecorder(trace.outer, inputs) as recorder:
            gradients, course = self._passes.capture(part, inputs[0])
        graph = recorder.finish([factor for one in gradients.values() for factor in list_factors(one)])
        nothing = iter(lambda: torch.empty(0), None)
        templates = {name: replace_factors(gradient, nothing) for name, gradient in gradients.items()}
        return _Recording(trace.calls, constants, course, graph, templates)


def _run(recording: _Recording, trace: CallTrace, part: FixedPass) -> Gradients:
    with torch.no_grad():
        factors = iter(recording.graph(*trace.outer, *_list_inputs(part)))
    return {name: replace_factors(template, factors) for name, template in recording.templates.items()}


def _list_inputs(part: FixedPass) -> list[Tensor]:
    return [encode_seeds(part.seeds), *(leaf for leaf in batch_leaves(part.batch) if isinstance(leaf, Tensor))]


def _synthesize_pass(plan: PassPlan, seed: int) -> FixedPass:
    """Return a pass with another synthetic example and seed in each slot."""
    batch: Any = vary(stack([plan.single] * plan.size), plan.fill, seed, plan.size)
    rows = np.arange(plan.size)
    return fill_pass(plan, Stack(batch, rows.tolist(), (rows + seed * plan.size).tolist()), rows, rows, plan.size)


def _is_equal(found: Gradients, expected: Gradients) -> bool:
    """Return whether all factors have the same layout and bits. Gradients that are all zero or NaN prove nothing."""
    pairs = [pair for name in expected for pair in zip(*map(list_factors, (found[name], expected[name])), strict=True)]
    is_alike = all(one.stride() == other.stride() and torch.allclose(one, other, 0, 0, True) for one, other in pairs)
    return is_alike and any(one.squared_norms().nan_to_num(0, 0).any() for one in expected.values())
