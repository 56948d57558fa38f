"""Distributed training loop for one round."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Protocol

import torch

from ....algorithms.interface.correction import Term
from ....errors import InvalidUpdate
from ...task import TrainingJob
from ...training.checkpoint import Progress
from ...training.order import StepPlan
from ...training.precision import snapshot_buffers
from ...training.schedule import must_stop, scheduled_rate
from ...training.trainer import Batches, closing_steps, module_mode
from ..monitor.observe import Advice, NullObserver, Observer, StepReport
from ..parallel.sharded import ShardedModel
from .method import ClusterDescent, ClusterMethod
from .step import StepResult, WeightUpdater, any_rank


class CheckpointSaver(Protocol):
    """Checkpointing hook that each rank calls between steps."""

    def due(self) -> bool:
        """Return True to request a checkpoint after this step. All ranks save if any rank requests it."""
        ...

    def save(self, progress: Progress) -> None:
        """Save this rank's state after a step. Collective."""
        ...


class NullSaver:
    """A ``CheckpointSaver`` that never saves."""

    def due(self) -> bool:
        return False

    def save(self, _progress: Progress) -> None:
        """Do nothing."""


def train(
    model: ShardedModel,
    data: Batches,
    job: TrainingJob,
    micro_batch_size: int,
    *,
    start: Progress = Progress(),  # noqa: B008  (frozen)
    terms: Sequence[Term] = (),
    saving: CheckpointSaver = NullSaver(),  # noqa: B008  (stateless)
    observer: Observer = NullObserver(),  # noqa: B008  (stateless)
    method: ClusterMethod | None = None,
    plan: StepPlan | None = None,
    advice: Advice | None = None,
) -> Progress:
    """Train the model in place and return its progress. Collective.

    With the default method, batches and random numbers depend only on the job, so all layouts give the same result up
    to rounding. If any rank is asked to stop or runs out of time, all ranks stop after the same step.

    Args:
        data: The site's examples, identical on all ranks.
        start: Progress restored from a checkpoint.
        terms: The algorithm's gradient correction for each trainable parameter.
        method: Sampling and gradient strategy. Defaults to ``ClusterDescent``.
        plan: The result of ``data.plan(job)``, if the caller has it.
        advice: Advice to follow until the observer gives other advice.

    Raises:
        InvalidUpdate: On every rank, if a step's mean loss is not finite.
        ConfigError: If the loss is not a scalar.
    """
    started = job.clock.monotonic() - start.elapsed_seconds
    method = method or ClusterDescent(model, data, plan or data.plan(job), job.seed, micro_batch_size)
    _apply_advice(method, advice)
    if method.clip_norm() is not None:  # under DP-SGD, a scale that adapts to the gradients would reveal them
        model = replace(model, loss_scale=None)
    updater = WeightUpdater(model, job.training, terms)
    progress = start
    model.tied.broadcast()
    with ExitStack() as modes:
        for part in model.parts:
            modes.enter_context(module_mode(part, training=True))
        if any_rank(must_stop(job, start.elapsed_seconds), model.device):
            return progress
        last, steps = method.begin(start)
        modes.enter_context(closing_steps(steps))
        for step, indices in steps:
            began = time.perf_counter()
            rate = scheduled_rate(job, step, last)
            job.begin_step(step, [optimizer for optimizer in model.optimizers if optimizer is not None])
            with observer.observe_step(step + 1):
                restore_buffers = snapshot_buffers(model.parts if model.loss_scale else ())
                while True:
                    updater.clear()
                    loss = torch.as_tensor(method.differentiate(step, indices), dtype=torch.float64)
                    now = job.clock.monotonic()
                    result = updater.step(loss, rate, [must_stop(job, now - started), saving.due()])
                    if not result.overflowed:
                        break
                    restore_buffers()
            progress = _advance(progress, result, step, len(indices), now - started, job)
            progress = replace(progress, clip_norm=method.clip_norm())
            stops, saves = result.asked
            job.report(progress.num_steps)
            if saves and progress.num_steps < last:
                saving.save(progress)
            advice = observer.on_step_end(
                StepReport(
                    step=progress.num_steps,
                    num_examples=len(indices),
                    loss=result.loss,
                    gradient_norm=result.gradient_norm,
                    learning_rate=rate,
                    seconds=time.perf_counter() - began,
                    data_seconds=method.data_seconds,
                )
            )
            _apply_advice(method, advice)
            if stops:
                break
    return progress


def _apply_advice(method: ClusterMethod, advice: Advice | None) -> None:
    if advice is None:
        return
    if isinstance(method, ClusterDescent):  # under DP-SGD, compressed sums could exceed their sensitivity
        method.apply_advice(advice)


def _advance(
    progress: Progress, result: StepResult, step: int, num_examples: int, elapsed_seconds: float, job: TrainingJob
) -> Progress:
    if not math.isfinite(result.loss):
        raise InvalidUpdate(
            f"the training loss is {result.loss} at step {step + 1} of round {job.round}, expected a finite number",
            hint="lower the learning rate, or check the data for invalid examples",
        )
    loss_sum = progress.loss_sum + result.loss * num_examples
    return Progress(step + 1, progress.num_seen + num_examples, loss_sum, elapsed_seconds)
