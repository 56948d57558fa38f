"""A task's own training settings and learning rate schedule, which apply where the plan states none."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

import torch

from ...errors import ConfigError
from ...plan import UNLIMITED_STEPS, LocalTraining
from ...planning.ported_training import BestMetric, PortedTraining
from ..task import TrainingJob
from ..training.optimizer import GroupSettings, set_group_settings
from ..training.schedule import locate_round


@dataclass(frozen=True, slots=True)
class RunPosition:
    """A step of one site's training, counted from 0 over all rounds of the run."""

    step: int
    num_steps: int
    steps_per_epoch: int

    @property
    def epoch(self) -> int:
        """The number of completed epochs."""
        return self.step // self.steps_per_epoch

    @property
    def num_epochs(self) -> int:
        """The number of epochs that the run begins."""
        return -(-self.num_steps // self.steps_per_epoch)


NOMINAL_POSITION = RunPosition(0, 1000, 100)  # outside a round, where code may still read the length of the run

_position = ContextVar("foedus_run_position", default=NOMINAL_POSITION)

# schedule(training, first, count) returns the settings of the optimizer's groups for ``count`` steps from ``first``.
Schedule = Callable[[LocalTraining, RunPosition, int], Sequence[GroupSettings]]


def current_position() -> RunPosition:
    """Return the step that this thread has begun last, in a task with a recipe.

    Evaluation, which runs without gradients, is always at step 0, so that its results do not depend on earlier jobs.
    """
    return _position.get() if torch.is_grad_enabled() else NOMINAL_POSITION


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """The part of ported training code that is neither model, data, loss nor optimizer.

    Attributes:
        settings: Returns the code's ``batch_size`` and ``max_gradient_norm``, if it has them.
        schedule: The code's learning rate schedule, which spans the whole run.
        not_run: The callbacks, hooks and options that foedus does not run.
        private_obstacle: Why DP-SGD and private evaluation would not protect a record, and the fix.
        notes, best_metric, unfreeze_epoch: As in ``PortedTraining``.
    """

    settings: Callable[[], Mapping[str, Any]] = dict
    schedule: Schedule | None = None
    not_run: tuple[str, ...] = ()
    private_obstacle: tuple[str, str] | None = None
    notes: tuple[str, ...] = ()
    best_metric: BestMetric | None = None
    unfreeze_epoch: int | None = None

    def describe_ported(self) -> PortedTraining:
        """Return what a site's review needs to know about the code."""
        return PortedTraining(
            not_run=self.not_run, notes=self.notes, best_metric=self.best_metric, unfreeze_epoch=self.unfreeze_epoch
        )


def require_separate_records(recipe: Recipe | None) -> None:
    """Raise ``ConfigError`` if the recipe rules out differential privacy per record."""
    if recipe is not None and recipe.private_obstacle is not None:
        reason, fix = recipe.private_obstacle
        raise ConfigError(reason, hint=fix)


def apply_settings(recipe: Recipe | None, job: TrainingJob) -> TrainingJob:
    """Return the job with the recipe's value for each key that the plan leaves out.

    DP-SGD takes none of them: its batch size enters the privacy accounting, and it clips each example itself.

    Raises:
        ConfigError: The job has DP-SGD, which the recipe rules out.
    """
    if recipe is None:
        return job
    if job.privacy is not None:
        require_separate_records(recipe)
        return job
    own = {key: value for key, value in recipe.settings().items() if value and not job.training.states(key)}
    return replace(job, training=job.training.model_copy(update=own))


def apply_schedule(recipe: Recipe | None, job: TrainingJob, num_steps: int, num_examples: int) -> TrainingJob:
    """Return a job that follows the recipe's schedule in a round of ``num_steps``, unless the plan has a schedule."""
    if recipe is None or not num_steps:
        return job
    training = job.training
    per_epoch = num_steps // training.epochs if training.epochs else -(-num_examples // training.batch_size)
    earlier_rounds, rounds = locate_round(job)
    first = RunPosition(earlier_rounds * num_steps, rounds * num_steps, max(1, per_epoch))
    table: Sequence[GroupSettings] = ()
    if training.steps == UNLIMITED_STEPS:  # a time budget gives a schedule no length
        first = replace(first, step=0)
    elif recipe.schedule is not None and not (training.states("schedule") or training.warmup_steps):
        table = recipe.schedule(training, first, num_steps)

    def begin_step(step: int, optimizers: Sequence[Any]) -> None:
        _position.set(replace(first, step=first.step + step))
        for optimizer in optimizers if table else ():
            set_group_settings(optimizer, table[step], training.learning_rate)

    return replace(job, begin_step=begin_step)
