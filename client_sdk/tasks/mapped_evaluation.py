"""Run the forward passes of private evaluation through graphs, with the fixed sizes and slots that training has."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from ..dpsgd.batching.merging import select_rows
from ..dpsgd.batching.physical_batch import count_bytes
from ..dpsgd.checks.synthetic import describe_shapes
from ..dpsgd.gradients.model_state import ModelState
from ..dpsgd.graph.frozen_outputs import FrozenOutputs
from ..dpsgd.loading.failures import release_frames
from ..dpsgd.loading.sampling import GRAPH
from ..dpsgd.loading.stacking import is_stacking
from ..dpsgd.loading.stacks import list_stackable, stack
from ..dpsgd.passes.fixed import FixedPass, Stack, divide_pass
from ..dpsgd.passes.planning import TrialPlanner
from ..dpsgd.passes.slots import Demand, draw_slots
from ..dpsgd.tracing.shards import Shards
from ..training.attention_masks import keep_attention_masks
from ..training.batch_types import map_batch
from ..training.loading import CPU, Batches
from ..training.rng import isolated_randomness, seed_everything
from .torch_pass import SEED

MAX_BYTES, MAX_LOADED = 256 << 20, 4096  # of the examples from which passes are filled together


@dataclass(frozen=True, slots=True)
class EvaluationPasses:
    """The passes of ``function``, which takes a batch of one and returns its loss and further results.

    ``roots`` are the losses and metrics, which may hold state as the model does.
    """

    function: Callable[[Any], tuple[Tensor, Any]]
    model: nn.Module
    device: torch.device
    cache: FrozenOutputs | None = None
    roots: Sequence[object] = ()
    open_trial: Callable[[], AbstractContextManager[None]] = nullcontext
    trains = False
    shards = Shards()

    def save_state(self) -> ModelState:
        return ModelState(self.model, *self.roots)

    def open_trace(self) -> AbstractContextManager[None]:
        seed_everything(SEED, self.device)
        return keep_attention_masks(anywhere=True)

    def compute(self, single: Any, wrap: object) -> Any:  # noqa: ARG002
        return self.function(single)

    def try_batches(self, _single: Any) -> None:
        """Only training has a batched path."""

    def ignores_metadata(self, _single: Any) -> bool:
        """A prediction often needs it, as to invert a transform."""
        return False


class MappedEvaluation:
    """Applies a function to each example's batch of one.

    Args:
        passes: Runs the function.
        data: The examples.
        plans: Keeps the trials of each shape.
        summarise: Reduces an example's results right after its pass, so that large outputs do not accumulate.
    """

    def __init__(
        self,
        passes: EvaluationPasses,
        data: Batches,
        plans: dict[bytes, Any],
        summarise: Callable[[Any], Any] = lambda results: results,
    ) -> None:
        self._data, self._summarise = data, summarise
        self._planner = TrialPlanner(passes, plans, base=passes.cache.parts.digest if passes.cache else b"")
        count = min(len(data.examples), MAX_LOADED)
        self._demand = Demand(count, count, data.batch_size, is_stacking(data.collate))
        self._key = secrets.randbits(64)

    def __iter__(self) -> Iterator[Any]:
        """Yield each example's summary, or None if it has to run alone."""
        start = 0
        while start < len(self._data.examples):
            results: dict[int, Any] = {}
            with isolated_randomness(SEED, self._data.device), torch.no_grad():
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
        if plan.path != GRAPH:
            return {}
        examples = Stack(stack(singles), members, [SEED] * len(members), draw_slots(self._key, members))
        results: dict[int, Any] = {}
        for part in chain(self._planner.fill(plan, examples, _ignore), self._planner.redirect(_ignore)):
            results |= self._run_all(part)
        return results

    def _run_all(self, part: FixedPass) -> dict[int, Any]:
        try:
            return self._run_pass(part)
        except Exception as error:  # noqa: BLE001  (an operator without a rule may reject an example's values)
            release_frames(error)
            parts = divide_pass(part, error) or ()
        return {member: summary for one in parts for member, summary in self._run_all(one).items()}

    def _run_pass(self, part: FixedPass) -> dict[int, Any]:
        values_B, is_valid_B, readings_BK = self._planner.engine.run(part.route.graph, part.batch, part.seeds)
        values_B = map_batch(lambda leaf: leaf.cpu() if isinstance(leaf, Tensor) else leaf, values_B)
        valid, summaries = part.keep(is_valid_B), {}
        for member, slot in zip(valid.members, valid.slots.tolist(), strict=True):
            with suppress(Exception):  # the example's own pass logs the error
                summaries[member] = self._summarise(select_rows(values_B, slot))
        self._planner.note(part, readings_BK)
        return summaries


def _ignore(_examples: Stack, _rows: Sequence[int]) -> None:
    """An example without a result runs alone."""
