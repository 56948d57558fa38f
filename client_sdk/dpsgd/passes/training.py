"""Run the forward pass of a micro-batch on its path: under ``vmap``, as a batch, or alone."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...training.batch_types import to_device
from ...training.loading import Batches
from ..checks.logging_watch import find_logging
from ..checks.metadata import ignores_metadata
from ..checks.passes import open_passes
from ..checks.path_trial import choose_group_path
from ..checks.synthetic import Fill
from ..encoder_cache.runner import CachedRunner, EncoderCache
from ..gradients.model_state import ModelState
from ..gradients.per_sample_gradients import PerSampleGradient, list_factors
from ..loading.sampling import MicroBatch
from ..loss.losses import Losses
from ..paths.clipper import Clipper, SingleExampleClipper
from ..paths.clipping import full_precision
from ..paths.index_bounds import check_indices
from ..paths.vmap_forward import forward_apart
from ..runner import Runner
from ..vmap.group import ExampleGroup, get_group, open_group
from .fixed import FixedPass


@dataclass(frozen=True, slots=True)
class TrainingPasses:
    """The passes of one model in one round. See ``DpSgd`` for most attributes.

    Attributes:
        is_alone: Whether the policy requires one example at a time.
        remove_centres: Suspends the centres that the server has chosen for this round.
    """

    runner: Runner
    losses: Losses
    data: Batches
    clipper: Clipper
    cache: EncoderCache | None = None
    is_alone: bool = False
    remove_centres: Callable[[], AbstractContextManager[None]] = nullcontext
    trains = True

    @property
    def model(self) -> nn.Module:
        return self.runner.model

    @property
    def device(self) -> torch.device:
        return self.data.device

    def find_runner(self, part: MicroBatch) -> Runner | CachedRunner:
        """Return the runner for a pass, after recording the frozen layers' outputs if they are cached."""
        if self.cache and (cached := self.cache.prepare_part(part, partial(self.runner.forward, self.losses))):
            return CachedRunner(cached, self.runner.forward)
        return self.runner

    @contextmanager
    def open(
        self, part: MicroBatch, runner: Runner | CachedRunner, seeds_B1: Tensor | None = None
    ) -> Iterator[Callable[[], Tensor]]:
        """Seed a pass, and yield the function that returns its losses."""
        group: AbstractContextManager[object] = nullcontext()
        if part.seeds:
            group = open_group(part.num_slots, None if part.slots is None else part.slots.tolist())
        with self.runner.context(part.seed, self.device), group:
            yield partial(self._compute_losses, runner, part, seeds_B1)

    def _compute_losses(self, runner: Runner | CachedRunner, part: MicroBatch, seeds_B1: Tensor | None) -> Tensor:
        if part.error:  # raised within the pass, so that replicas in lockstep abandon it together
            raise ValueError(part.error)
        # An example that can also run in a group must draw the same random numbers here as it does there.
        if isinstance(self.clipper, SingleExampleClipper) and not self.is_alone and (part.seeds or part.num_slots == 1):
            seeds = (part.seeds or [part.seed]) if seeds_B1 is None else seeds_B1
            with check_indices(self.device) if part.seeds else nullcontext():  # else the runner checks
                losses = forward_apart(runner, self.losses, part.batch, seeds, self.device)
        else:
            losses = runner.forward(self.losses, to_device(part.batch, self.device), part.num_slots)
        if isinstance(part, FixedPass) and (group := get_group()) is not None:
            part.require_checked(tuple(group.course))
        if not part.size:
            return losses * 0
        return losses

    def capture(
        self, part: MicroBatch, seeds_B1: Tensor | None = None
    ) -> tuple[Mapping[str, PerSampleGradient], Hashable]:
        """Return the gradients of a pass under ``vmap`` without the cache, and its course."""
        with self.open(part, self.runner, seeds_B1) as losses:
            group: Any = get_group()
            return self.clipper.capture(losses, part.num_slots), tuple(group.course)

    def save_state(self) -> ModelState:
        """Return a snapshot of the model and the losses."""
        return ModelState(self.model, self.losses.loss, self.losses.example_losses)

    @contextmanager
    def open_trial(self) -> Iterator[None]:
        """Keep the round's centres out of a trial, and the trial out of the cache."""
        with ExitStack() as stack:
            stack.enter_context(self.remove_centres())
            if self.cache is not None:
                stack.enter_context(self.cache.without_store())
            yield

    def find_logging(self, single: Any, state: ModelState) -> str | None:
        """Return how the task logs its examples' values, if it does."""
        return find_logging(self.runner.without_ranks(), self.losses, single, self.device, state)

    def choose_path(self, single: Any, fill: Fill, state: ModelState) -> str:
        """Return the path for a shape. Other replicas do not have this shape at the same time."""
        return choose_group_path(self.runner.without_ranks(), self.losses, self.data, single, fill, state)[0]

    def ignores_metadata(self, single: Any, fill: Fill) -> bool:
        """Return whether examples like this one may run as plain tensors."""
        return ignores_metadata(open_passes(self.runner.without_ranks(), self.losses, self.data), single, fill)

    def prepare_trial(self, part: MicroBatch) -> Callable[[Callable[[ExampleGroup], None]], list[Tensor]]:
        """Return a function that runs a pass, and returns its gradients' factors and norms."""
        runner = self.find_runner(part)

        def run(watch: Callable[[ExampleGroup], None]) -> list[Tensor]:
            with self.open(part, runner) as losses, torch.enable_grad():
                if (group := get_group()) is not None:
                    watch(group)
                gradients = self.clipper.capture(losses, part.num_slots).values()
            with torch.no_grad(), full_precision(self.device):
                return [tensor for one in gradients for tensor in (*list_factors(one), one.squared_norms())]

        return run
