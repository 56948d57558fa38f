"""Calibrate, rehearse and build DP-SGD for a ``TorchTask``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING

import torch
from torch import nn

from ...algorithms.private_training.selection import select_private_training
from ...errors import CannotLearn, ConfigError
from ...models.layout import Role
from ...models.modelfile import Model
from ...models.structure import INPUTS, TARGETS, find_structure
from ...planning.defences import refuse_without_dp_sgd
from ...privacy.secagg.parameters.shared_noise import ClippedSum
from ..config.data_rules import DataNotes, get_data_rules
from ..data.people.identifiers import People
from ..dpsgd.batching.physical_batch import BatchSearch
from ..dpsgd.build import build_dp_sgd
from ..dpsgd.calibration import require_charged
from ..dpsgd.checks.validation import infer_example_losses
from ..dpsgd.checks.weighting import describe_weights
from ..dpsgd.encoder_cache.store import OutputStore
from ..dpsgd.gradients.model_state import ModelState
from ..dpsgd.loss.losses import Losses
from ..dpsgd.precision import AutocastRunner
from ..dpsgd.ranks import Ranks
from ..dpsgd.rehearsal import rehearse
from ..dpsgd.step import DpSgd
from ..dpsgd.tuning.observation import observe_structure
from ..dpsgd.tuning.step import RoundTuning
from ..task import DpSgdParameters, TrainingJob
from ..training.algorithm.shared_noise import build_clipped_sum
from ..training.datasets import (
    for_poisson_sampling,
)
from ..training.precision import needs_loss_scale
from ..training.trainer import (
    Batches,
)
from .recipe import apply_settings
from .torch_rehearsal import take_step
from .torch_scales import observe_scales
from .typical import keep_typical

if TYPE_CHECKING:
    from .torch_task import TorchTask


@dataclass(frozen=True, slots=True)
class TaskDpSgd:
    """The private training of a task. It calls the task's public methods, which a subclass may override."""

    task: TorchTask

    def calibrate(self, job: TrainingJob, num_units: int = 0) -> DpSgdParameters:
        """Return a round's parameters for the training set, or for one with ``num_units``."""
        if job.privacy is None:
            raise ConfigError("DP-SGD needs privacy settings, but job.privacy is None")
        if self.task.train_function is not None:
            raise refuse_without_dp_sgd(f"task {self.task.name!r}, which has a custom train_function,")
        data = self.task.training_batches(apply_settings(self.task.recipe, job), torch.device("cpu"), private=True)
        if statistic := self.task.private_statistic:
            cause, fix = statistic.describe()
            raise CannotLearn(cause, hint=fix)
        if len(data.examples):
            self.require_rehearsal(job, data)
        if not num_units:
            people = self.task.find_units(data.examples, data.check)
            num_units = len(data.examples if people is None else people)
        terms = select_private_training(job).calibrate(num_units, job.round)
        if terms.momentum and find_structure(self.task.layout().with_structure(job.structure)).is_lora_only:
            terms = replace(terms, momentum=0.0)  # one step that overshoots can ruin a pretrained model
        observed = self.task._cached.observed_structures.get(repr(job.training.parameters), "")
        if not job.privacy.tunes("scales"):
            observed = observed.replace(INPUTS, "").replace(TARGETS, "")
        return replace(terms, unit=self.task.privacy_unit, observed_structure=observed)

    def sum_clipped_gradients(self, received: Model, job: TrainingJob) -> ClippedSum:
        terms = self.task.private_terms(job)
        with self.borrow_module(received, job) as (module, base):
            data = self.task.training_batches(job, self.task.checked_device, private=True)
            people = self.task.find_units(data.examples, data.check)
            tuning = self.read_tuning(terms, job)
            method, statistics_S = self.build(terms, job, module, data, people, tuning, base=base), None
            if tuning is not None:
                statistics_S = tuning.sum_statistics(method)
            sums = method.sum_first_step()
            self.task.rehearsals.note_example(job, method.try_example())
        parts = [sums[tensor.name].flatten().float() for tensor in received.layout.of(Role.TRAINABLE)]
        return build_clipped_sum(terms, torch.cat(parts).numpy(), statistics_S)

    def borrow_module(self, model: Model, job: TrainingJob | None) -> AbstractContextManager[tuple[nn.Module, bytes]]:
        """Load a module for one round, or without a ``job`` for an evaluation. See ``ModuleKeeper``."""
        task, store = self.task, self.task._cached.encoder_outputs
        if job and (job.run != task._cached.run or job.round == 1):  # a script may give all its runs the same name
            self.begin_run(job.run)
        if get_data_rules().one_example_at_a_time:
            task._keeper.release(store)
            return nullcontext((task.load_module(model), b""))
        return task._keeper.borrow(store, model, task.load_module, may_keep=job is not None)

    def begin_run(self, run: str) -> None:
        """Forget the last run's module, clipping path and padding, since the task may read changed settings."""
        self.task._cached.run = run
        self.task._keeper.release(self.task._cached.encoder_outputs)
        self.task.private_losses.verdicts.clear()
        self.task.private_losses.paddings.clear()
        self.task.private_losses.plans.clear()

    def require_rehearsal(self, job: TrainingJob, data: Batches | None = None) -> None:
        """Take a step on synthetic values if one is due, and raise its error."""
        self.task.rehearsals.require(job, partial(self._rehearse, job, data))

    def _rehearse(self, job: TrainingJob, data: Batches | None) -> bool:
        """Rehearse DP-SGD with the task's own initial weights; see ``rehearse``."""
        if data is None:
            data = self.task.training_batches(job, self.task.checked_device, private=True)
        data, layout = replace(data, device=self.task.checked_device), self.task.layout()
        module = self.task.fresh().to(data.device)
        runner, losses = AutocastRunner(module, self.task.precision, data.device), self._copy_losses()
        typical = keep_typical(data)

        @cache
        def observe() -> str:
            structure = observe_structure(runner, losses, typical, job, layout, self.task.head)
            return observe_scales(self.task, lambda: module, typical, structure, scales=True)

        batched = infer_example_losses(losses, lambda: module)
        at_once = self.task.examples_at_once or self.task.micro_batch_size
        search = BatchSearch(runner, batched, data, job, at_once, self.task.encoder_cache_bytes)
        search.optimizer_bytes = self.task.rehearsals.get_optimizer_bytes(job)

        def step(synthetic: Batches, terms: DpSgdParameters, people: People | None) -> Iterator[None]:
            self.task.rehearsals.note_batch_size(job, search.size)
            observed = layout.with_structure(observe())  # before DP-SGD adds its hooks
            method = self.build(terms, replace(job, charged_rate=None), module, synthetic, people, is_trial=True)
            return take_step(method, observed, job)

        state = ModelState(module, parameters=False)  # the model function may return the same module every time
        try:
            result = rehearse(runner, losses, typical, job, self.task.privacy_unit, step, search=search)
            self.task.note_structure(job, observe())
            return result
        finally:
            state.restore()

    def _copy_losses(self) -> Losses:
        """Return the losses without what the run has cached in them, for a trial with another module."""
        return Losses(self.task.loss, self.task.example_losses, self.task.private_losses.weights)

    def describe_class_weights(self) -> DataNotes:
        device = self.task.checked_device
        runner = AutocastRunner(self.task.fresh().to(device), self.task.precision, device)
        data = for_poisson_sampling(self.task.batches(self.task.train_data(), 1, device))
        return describe_weights(runner, self._copy_losses(), data)

    def read_tuning(self, terms: DpSgdParameters, job: TrainingJob) -> RoundTuning | None:
        """Return the round's automatic settings, or None if the plan fixes them."""
        if not select_private_training(terms.privacy).measuring_rounds:
            return None
        return RoundTuning(terms, self.task.layout(), job)

    def build(
        self,
        terms: DpSgdParameters,
        job: TrainingJob,
        module: nn.Module,
        data: Batches,
        people: People | None,
        tuning: RoundTuning | None = None,
        base: bytes = b"",
        *,
        is_trial: bool = False,
    ) -> DpSgd:
        """Build the gradient method, after checking that the ledger was charged for ``terms``.

        A trial neither reads nor changes the run's caches.
        """
        require_charged(terms, job, len(data.examples if people is None else people))
        return build_dp_sgd(
            AutocastRunner(module, self.task.precision, data.device),
            Ranks(),
            data,
            infer_example_losses(self._copy_losses() if is_trial else self.task.private_losses, lambda: module),
            terms,
            seed=job.seed,
            at_once=self.task.examples_at_once or self.task.micro_batch_size,
            num_fitting=self.task.rehearsals.limit_batch_size(job, None),
            scales_loss=needs_loss_scale(self.task.precision, module),
            people=people,
            tuning=tuning,
            store=OutputStore(self.task.encoder_cache_bytes) if is_trial else self.task._cached.encoder_outputs,
            base=base,
        )
