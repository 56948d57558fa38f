"""Run a micro-batch of training on its path: through a graph, as a batch, or alone."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...training.attention_masks import keep_attention_masks
from ...training.batch_types import to_device
from ...training.loading import Batches
from ..checks.batch_trial import find_batchable
from ..checks.metadata import ignores_metadata
from ..checks.passes import open_passes
from ..checks.synthetic import stack_copies
from ..gradients.model_state import ModelState
from ..gradients.per_sample_gradients import LOSS
from ..graph.call_log import Wrap
from ..graph.frozen_outputs import FrozenOutputs
from ..graph.tracer import differentiate
from ..loading.sampling import MicroBatch
from ..loss.class_weights import ClassWeights
from ..loss.losses import Losses
from ..paths.clipper import Clipper, SingleExampleClipper
from ..runner import Runner
from ..tracing.randomness import ExampleRandomness, encode_seeds
from ..tracing.shards import Shards
from .planning import Prepare


@dataclass(frozen=True, slots=True)
class TrainingPasses:
    """The passes of one model in one round. See ``DpSgd`` for most attributes.

    Attributes:
        is_alone: Whether the policy requires one example at a time.
        open_trial: Suspends the centres that the server has chosen for this round.
        loss_scale: Multiplies the loss in a graph.
    """

    runner: Runner
    losses: Losses
    data: Batches
    clipper: Clipper
    cache: FrozenOutputs | None = None
    is_alone: bool = False
    open_trial: Callable[[], AbstractContextManager[None]] = nullcontext
    loss_scale: float = 1.0
    trains = True

    @property
    def model(self) -> nn.Module:
        return self.runner.model

    @property
    def device(self) -> torch.device:
        return self.data.device

    @property
    def shards(self) -> Shards:
        return self.runner.shards

    @contextmanager
    def open(self, part: MicroBatch) -> Iterator[Callable[[], Tensor]]:
        """Seed a pass that runs the task's code, and yield the function that returns its losses."""
        with self.runner.context(part.seed, self.device):
            yield partial(self._compute_losses, part)

    def _compute_losses(self, part: MicroBatch) -> Tensor:
        if part.error:  # raised within the pass, so that replicas in lockstep abandon it together
            raise ValueError(part.error)
        # An example draws the same random numbers here as it does in a graph.
        is_seeded = isinstance(self.clipper, SingleExampleClipper) and not self.is_alone and part.num_slots == 1
        with ExitStack() as stack:
            if is_seeded:
                seed_1 = encode_seeds([part.seed])[0]
                stack.enter_context(ExampleRandomness(seed_1))
                if self.cache and part.members:
                    stack.enter_context(self.cache.attach_alone(("training", int(part.members[0])), seed_1))
            losses = self.runner.forward(self.losses, to_device(part.batch, self.device), part.num_slots)
        return losses if part.size else losses * 0

    def open_trace(self) -> AbstractContextManager[None]:
        return self.runner.context(0, self.device)

    def compute(self, single: Any, wrap: Wrap) -> dict[str, Tensor]:
        """Return the loss of a batch of one, followed by its gradients."""
        each = self.losses.example_losses
        losses = replace(self.losses, loss=wrap(self.losses.loss), example_losses=each and wrap(each))
        with torch.enable_grad(), keep_attention_masks(anywhere=True):
            with ClassWeights() as class_weights:
                loss = self.runner.forward(losses, single, 1).reshape(())
            scaled = loss
            if self.loss_scale != 1:
                scaled = loss.to(torch.promote_types(loss.dtype, torch.float32)) * self.loss_scale
            parameters = {key: one for key, one in self.shards.get_parameters(self.model).items() if one.requires_grad}
            gradients = differentiate(scaled, parameters, self.shards)
        weighting = {name: entry.materialise()[0] for name, entry in class_weights.summarise(1).items()}
        return {LOSS: loss, **gradients, **weighting}

    def save_state(self) -> ModelState:
        """Return a snapshot of the model and the losses."""
        return ModelState(self.model, self.losses.loss, self.losses.example_losses)

    def try_batches(self, single: Any) -> Prepare | None:
        """Other replicas do not have this shape at the same time."""
        if self.losses.example_losses is None:
            return None
        suitable, _ = find_batchable(self.runner.without_ranks(), self.losses, self.data, single)
        if suitable is None:
            return None
        state = self.save_state()

        def run(size: int) -> None:
            try:
                with self.open(MicroBatch(stack_copies([suitable] * size), size, 0, num_slots=size)) as losses:
                    with torch.enable_grad():
                        self.clipper.capture(losses, size)
            finally:
                state.restore()

        return lambda size: partial(run, size)

    def ignores_metadata(self, single: Any) -> bool:
        return ignores_metadata(open_passes(self.runner.without_ranks(), self.losses, self.data), single)
