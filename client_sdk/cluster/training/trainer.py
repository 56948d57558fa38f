"""One round's training over all ranks: when to save, when to stop."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Protocol

from torch import Tensor

from ....errors import InvalidUpdate
from ...task import TrainingJob
from ...training.checkpoint import Progress
from ...training.schedule import learning_rate, must_stop, planned_steps
from ...training.trainer import Batches, module_mode
from ..monitor.observe import NullObserver, Observer, StepReport
from ..parallel.sharded import ShardedModel
from .method import ClusterDescent, ClusterMethod
from .step import StepResult, WeightUpdater, any_rank


class CheckpointSaver(Protocol):
    """Saves training between steps. Every rank has one."""

    def due(self) -> bool:
        """Whether this rank wants the step in progress to be saved; if any does, all save it."""
        ...

    def save(self, progress: Progress) -> None:
        """Save what this rank holds after a step, together with the others."""
        ...


class NullSaver:
    """Saves nothing."""

    def due(self) -> bool:
        """Never."""
        return False

    def save(self, _progress: Progress) -> None:
        """Nothing."""


def train(
    model: ShardedModel,
    data: Batches,
    job: TrainingJob,
    micro_batch_size: int,
    *,
    start: Progress = Progress(),  # noqa: B008  (frozen)
    anchors: Sequence[Tensor] = (),
    saving: CheckpointSaver = NullSaver(),  # noqa: B008  (without state)
    observer: Observer = NullObserver(),  # noqa: B008  (without state)
    method: ClusterMethod | None = None,
) -> Progress:
    """Train the model in place as the job's plan says; every rank calls it.

    Unless the ``method`` says otherwise, the steps, their examples and their random numbers are functions of the job
    alone, so that every layout takes the same steps up to rounding. Any rank may ask to stop or run out of time: all
    stop after the same step.

    Args:
        model: holds the weights, and the optimizers' state, to go on from.
        data: the site's examples, the same on every rank.
        job: which job, how long, and whom to tell.
        micro_batch_size: how many examples go through the model at once.
        start: what was done before, where training goes on from a checkpoint.
        anchors: the weights received, from ``step.anchors``, for the proximal term.
        saving: saves training between steps.
        observer: is told of every step.
        method: how a step gets its examples and gradient; None: ``Descent``.

    Raises:
        InvalidUpdate: the mean loss of a step is not finite; on all ranks alike.
        ConfigError: the loss is not a scalar.
    """
    last = planned_steps(job.training, len(data.examples))
    started = job.clock.monotonic() - start.elapsed_seconds
    updating = WeightUpdater(model, job.training, anchors)
    method = method or ClusterDescent(model, data, job.seed, micro_batch_size)
    progress = start
    model.tied.broadcast()
    with ExitStack() as modes:
        for part in model.parts:
            modes.enter_context(module_mode(part, training=True))
        if any_rank(must_stop(job, start.elapsed_seconds), model.device):
            return progress
        for step, indices in method.steps(start, last):
            began = time.perf_counter()
            rate = learning_rate(job.training, step, last)
            with observer.observe_step(step + 1):
                updating.clear()
                loss = method.differentiate(step, indices, updating.scale)
                now = job.clock.monotonic()
                outcome = updating.step(loss, rate, [must_stop(job, now - started), saving.due()])
            progress = _advanced(progress, outcome, step, len(indices), now - started, job)
            progress = replace(progress, clip_norm=method.clip_norm())
            stops, saves = outcome.asked
            job.report(progress.num_steps)
            if saves and progress.num_steps < last:
                saving.save(progress)
            advice = observer.on_step_end(
                StepReport(
                    step=progress.num_steps,
                    num_examples=len(indices),
                    loss=outcome.loss,
                    gradient_norm=outcome.gradient_norm,
                    learning_rate=rate,
                    seconds=time.perf_counter() - began,
                    data_seconds=method.data_seconds,
                )
            )
            if advice is not None:
                method.apply_advice(advice)
            if stops:
                break
    return progress


def _advanced(
    progress: Progress, outcome: StepResult, step: int, num_examples: int, elapsed_seconds: float, job: TrainingJob
) -> Progress:
    if not math.isfinite(outcome.loss):
        raise InvalidUpdate(
            f"the training loss is {outcome.loss} at step {step + 1} of round {job.round}, expected a finite number",
            hint="lower the learning rate, or look for broken examples in the data",
        )
    loss_sum = progress.loss_sum + outcome.loss * num_examples
    return Progress(step + 1, progress.num_seen + num_examples, loss_sum, elapsed_seconds)
