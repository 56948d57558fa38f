"""Run the forward passes of private evaluation under ``vmap``, with the fixed sizes and slots that training has."""

from __future__ import annotations

import copy
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from ..dpsgd.batching.physical_batch import count_bytes
from ..dpsgd.checks.logging_watch import LoggingWatch
from ..dpsgd.checks.path_trial import LOOP, VMAP
from ..dpsgd.checks.synthetic import Fill, describe_shapes
from ..dpsgd.encoder_cache.runner import EncoderCache
from ..dpsgd.gradients.model_state import ModelState
from ..dpsgd.gradients.provenance import force_eager, list_tensors
from ..dpsgd.loading.failures import release_frames
from ..dpsgd.loading.sampling import MicroBatch
from ..dpsgd.loading.stacking import is_stacking
from ..dpsgd.passes.fixed import FixedPass, Stack, divide_pass
from ..dpsgd.passes.planning import Demand, TrialPlanner
from ..dpsgd.passes.slot_check import Trial
from ..dpsgd.passes.slots import draw_slots
from ..dpsgd.paths.index_bounds import check_indices
from ..dpsgd.vmap.group import ExampleGroup, open_group, unobserved
from ..dpsgd.vmap.operations import MappedOperations
from ..dpsgd.vmap.recurrent import RecurrentLayers
from ..dpsgd.vmap.stacks import list_stackable, stack
from ..training.batch_types import batch_leaves, map_batch, to_device
from ..training.loading import CPU, Batches
from ..training.rng import isolated_randomness, seed_everything
from .torch_pass import SEED

MAX_BYTES, MAX_LOADED = 256 << 20, 4096  # of the examples from which passes are filled together


@dataclass(frozen=True, slots=True)
class EvaluationPasses:
    """The passes of ``function``, which takes a batch of one and optionally a function that wraps its loss.

    ``roots`` are the losses and metrics, which may hold state as the model does.
    """

    function: Callable[..., Any]
    model: nn.Module
    device: torch.device
    cache: EncoderCache | None = None
    roots: Sequence[object] = ()
    trains = False

    def save_state(self) -> ModelState:
        return ModelState(self.model, *self.roots)

    def open_trial(self) -> AbstractContextManager[None]:
        return self.cache.without_store() if self.cache else nullcontext()

    def choose_path(self, single: Any, _fill: Fill, state: ModelState) -> str:
        """A task that logs its examples' values needs a pass for each."""
        return LOOP if self.find_logging(single, state) else VMAP

    def ignores_metadata(self, _single: Any, _fill: Fill) -> bool:
        """A prediction often needs it, as to invert a transform."""
        return False

    def find_logging(self, single: Any, state: ModelState) -> str | None:
        watch = LoggingWatch()
        while True:
            with suppress(Exception):
                self.function(to_device(map_batch(copy.deepcopy, single), self.device), watch.wrap)
            state.restore()
            if not watch.end_pass():
                return watch.finding

    def prepare_trial(self, part: MicroBatch) -> Trial:
        run = self.prepare(part)
        return lambda watch: list_tensors(batch_leaves(run(watch)[1]))

    def prepare(self, part: MicroBatch) -> Callable[[Callable[[ExampleGroup], None]], tuple[list[Any], Any]]:
        """Return a function that runs a pass. It returns each example's results on the host, and the first results."""

        def forward(single: Any, _size: int = 1) -> Any:
            return self.function(single)

        cached = self.cache and self.cache.prepare_part(part, forward, "private evaluation")

        def compute(single: Any) -> Any:
            return cached.run(forward, single) if cached else _run_recurrent_layers(forward, single)

        def run(watch: Callable[[ExampleGroup], None]) -> tuple[list[Any], Any]:
            if not isinstance(part, FixedPass):
                values = compute(to_device(part.batch, self.device))
                return [values], _find_first(values)
            results: list[Any] = []

            def collect(single: Any) -> Any:
                with MappedOperations(group):
                    values = compute(single)
                part.require_checked(tuple(group.course))
                with unobserved():
                    results.extend(group.unbind(to_device(values, CPU)))
                return _find_first(values)

            with open_group(part.num_slots, part.slots.tolist()) as group, check_indices(self.device):
                watch(group)
                return results, group.map(collect, to_device(part.batch, self.device))

        return run


class MappedEvaluation:
    """Applies a function to each example's batch of one.

    Args:
        passes: Runs the function.
        data: The examples.
        restore: Undoes what the function writes to the model.
        plans: Keeps the trials of each shape.
        summarise: Reduces an example's results right after its pass, so that large outputs do not accumulate.
    """

    def __init__(
        self,
        passes: EvaluationPasses,
        data: Batches,
        restore: Callable[[], None],
        plans: dict[bytes, Any],
        summarise: Callable[[Any], Any] = lambda results: results,
    ) -> None:
        self._passes, self._data, self._restore, self._summarise = passes, data, restore, summarise
        self._planner = TrialPlanner(passes, plans)
        count = min(len(data.examples), MAX_LOADED)
        self._demand = Demand(count, count, data.batch_size, is_stacking(data.collate))
        self._key = secrets.randbits(64)

    def __iter__(self) -> Iterator[Any]:
        """Yield each example's summary, or None if it has to run alone."""
        start = 0
        while start < len(self._data.examples):
            results: dict[int, Any] = {}
            with isolated_randomness(SEED, self._data.device), torch.no_grad(), force_eager():
                singles = self._load(start)
                for places in list_stackable(singles):
                    results |= self._run_shape([singles[place] for place in places], [start + one for one in places])
            yield from map(results.get, range(start, start + len(singles)))
            start += len(singles)

    def _load(self, start: int) -> list[Any]:
        """Return the next batches of one, with None for an example that raises."""
        singles: list[Any] = []
        num_bytes = 0
        for index in range(start, len(self._data.examples))[:MAX_LOADED]:
            singles.append(None)
            seed_everything(SEED, CPU)
            with suppress(Exception):
                singles[-1] = self._data.load([index])
            num_bytes += count_bytes(singles[-1])
            if num_bytes > MAX_BYTES:
                break
        return singles

    def _run_shape(self, singles: Sequence[Any], members: list[int]) -> dict[int, Any]:
        if singles[0] is None or describe_shapes(singles[0]) is None:
            return {}
        plan = self._planner.plan(singles[0], self._demand)
        if plan.size == 1:
            return {}
        examples = Stack(stack(singles), members, [SEED] * len(members), draw_slots(self._key, members))
        return self._run_all(self._planner.fill(plan, examples))

    def _run_all(self, parts: Iterator[FixedPass]) -> dict[int, Any]:
        results: dict[int, Any] = {}
        for part in parts:
            others = None
            try:
                results |= self._run_pass(part)
            except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
                release_frames(error)
                others = divide_pass(part, error)
            self._restore()
            if others is not None:
                results |= self._run_all(others)
        return results

    def _run_pass(self, part: FixedPass) -> dict[int, Any]:
        summaries = {}
        for member, values in zip(part.members, self._passes.prepare(part)(lambda _group: None)[0], strict=True):
            with suppress(Exception):  # the example's own pass logs the error
                summaries[member] = self._summarise(values)
        return summaries


def _find_first(values: Any) -> Tensor:
    return list_tensors(batch_leaves(values))[0]


def _run_recurrent_layers(forward: Callable[[Any], Any], single: Any) -> Any:
    with RecurrentLayers() as layers:
        values = forward(single)
    return map_batch(layers.remove_padding, values)
