"""Run an algorithm's site half around a task's training. Every runtime gets here through ``train_model``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from ....algorithms.extras import list_uploads, validate_extras
from ....algorithms.fedprox import pull_towards
from ....algorithms.interface import Algorithm, Correction, Feature, Tensors
from ....algorithms.interface.correction import GradientCorrector
from ....algorithms.interface.training_set import TrainingSet
from ....algorithms.personal.base import LocalTensors
from ....algorithms.private_training.selection import select_private_training
from ....algorithms.registry import algorithm_for, count_trainings
from ....algorithms.scaling.measuring_round import HISTOGRAMS, require_expected_scale
from ....algorithms.tuning.algorithm import unsupported_task_error
from ....core.parameters import use_parameters
from ....errors import ConfigError
from ....models.modelfile import Model
from ....plan import LocalTraining
from ...task import DpSgdParameters, LocalResult, Task, TrainingJob, as_private, get_layout
from .examples import open_training_set
from .shared_noise import USE_LOCAL_NOISE, require_shared_noise

Train = Callable[[Task, Model, TrainingJob], LocalResult]


def train_model(task: Task, received: Model, job: TrainingJob) -> LocalResult:
    """Run a training job with its algorithm, and with DP-SGD if it requires privacy.

    Raises:
        ConfigError: the task does not support the job's algorithm or DP-SGD.
    """
    if job.privacy is not None and job.privacy.noise == "shared":
        raise ConfigError("shared noise needs the secure aggregation of a foedus site", hint=USE_LOCAL_NOISE)
    require_expected_scale(received.layout, job.training, job.round)
    with use_parameters(job.training.parameters):
        if received.layout.needs_scale and not select_private_training(job).measuring_rounds:
            return _measure_columns(task, received, job)
        return run_site_half(_train_once, task, received, _share_budget(task, job))


def _measure_columns(task: Task, received: Model, job: TrainingJob) -> LocalResult:
    """Run a round that only measures the columns. The algorithm starts in the next, and sends zeros until then."""
    result = _train_once(task, received, replace(job, algorithm=None))
    if HISTOGRAMS not in result.extras:
        raise ConfigError(f"task {task.name!r} cannot measure the columns of its model", hint="use a TorchTask")
    extras = {extra.name: np.zeros(extra.size, np.float32) for extra in list_uploads(job.algorithm, received.layout)}
    return replace(result, extras=extras | {HISTOGRAMS: result.extras[HISTOGRAMS]})


def _train_once(task: Task, start: Model, job: TrainingJob) -> LocalResult:
    if job.privacy is None:
        return task.train(start, job)
    return replace(as_private(task).train_privately(start, job), metrics={})  # they have no noise


def dp_sgd_parameters(task: Task, job: TrainingJob) -> DpSgdParameters | None:
    """Return the job's DP-SGD parameters, with the steps of all its trainings, or None without DP-SGD."""
    with use_parameters(job.training.parameters):
        if job.privacy is None:
            return None
        if job.privacy.noise == "shared":
            require_shared_noise(task, job)
        parameters = as_private(task).private_terms(_share_budget(task, job))
        method = select_private_training(job)
        needs_statistics = bool(method.measuring_rounds) and not method.trains(job.round)
        if needs_statistics and getattr(parameters, "measurement", None) is None:
            raise unsupported_task_error(task.name)
        if (algorithm := algorithm_for(job.algorithm)) is not None:  # an unsuitable task must cost no budget
            validate_task(algorithm, task)
        if job.round == 1 and isinstance(algorithm, LocalTensors):
            algorithm.find_names(task, get_layout(task, job.training))
    trainings = count_trainings(job.algorithm)
    return parameters if trainings == 1 else replace(parameters, steps=parameters.steps * trainings)


def _share_budget(task: Task, job: TrainingJob) -> TrainingJob:
    """Fix the noise multiplier of a job that trains several times, so that its target ε covers all trainings."""
    if job.privacy is None or job.privacy.target_epsilon is None or (trainings := count_trainings(job.algorithm)) == 1:
        return job
    multiplier = as_private(task).private_terms(replace(job, rounds=job.rounds * trainings)).noise_multiplier
    return replace(job, privacy=job.privacy.model_copy(update={"noise_multiplier": multiplier, "target_epsilon": None}))


def run_site_half(train: Train, task: Task, received: Model, job: TrainingJob) -> LocalResult:
    """Run a job's algorithm, which calls ``train`` for each local training.

    Raises:
        ConfigError: The algorithm is not installed, or the task cannot follow it.
        InvalidUpdate: An extra vector is not finite.
    """
    if (algorithm := algorithm_for(job.algorithm)) is None:
        return train(task, received, with_proximal_term(received, job))
    validate_task(algorithm, task)
    site = _SiteRound(algorithm, train, task, received, job)
    sent = algorithm.train(site)
    if site.result is None:
        raise ConfigError(f"algorithm {algorithm.name!r} did not call SiteRound.train")
    histograms = {name: values for name, values in site.task_extras.items() if name == HISTOGRAMS}
    extras = validate_extras(
        algorithm.name, list_uploads(job.algorithm, received.layout, job.round), {**sent.extras, **histograms}
    )
    if sent.update_D is not None and sent.update_D.shape != received.trainable_D.shape:
        raise ConfigError(
            f"algorithm {algorithm.name!r} returned an update of shape {sent.update_D.shape}, expected "
            f"{received.trainable_D.shape}"
        )
    return replace(site.result, model=sent.model, extras=extras, update_D=sent.update_D)


def with_proximal_term(received: Model, job: TrainingJob) -> TrainingJob:
    """Give a job without a correction that of ``training.proximal_mu``, if it is set."""
    if job.corrector is not None or (term := pull_towards(received, job.training.proximal_mu)) is None:
        return job
    return replace(job, corrector=GradientCorrector(term, received.layout, required=False))


def validate_task(algorithm: Algorithm, task: Any) -> None:
    """Raise ConfigError if the algorithm needs SGD, and the task or one that it wraps has its own optimizer.

    A task whose ``reports_steps`` is False cannot follow an algorithm that counts steps.
    """
    if algorithm.counts_steps and not getattr(task, "reports_steps", True):
        raise ConfigError(
            f"algorithm {algorithm.name!r} needs the number of optimizer steps, which task {task.name!r} cannot report",
            hint="remove [algorithm], or write the model as a TorchTask",
        )
    while task is not None and (reason := algorithm.conflicts.get(Feature.ADAPTIVE_OPTIMIZER)):
        if callable(getattr(task, "optimizer", None)):
            raise ConfigError(
                f"algorithm {algorithm.name!r} cannot use the optimizer of task {task.name!r}: {reason}",
                hint="remove the task's optimizer, or choose another algorithm",
            )
        task = getattr(task, "task", None)


class _SiteRound:
    """The implementation of ``SiteRound``. ``result`` is that of the latest reported training."""

    def __init__(self, algorithm: Algorithm, train: Train, task: Task, received: Model, job: TrainingJob) -> None:
        self.received, self.broadcast, self.state, self.task = received, job.broadcast, job.state, task
        self.round, self.site, self.seed, self.training = job.round, job.site, job.seed, job.training
        self.private = job.privacy is not None
        self.num_examples = self.num_steps = 0
        self.result: LocalResult | None = None
        self.task_extras: Tensors = {}
        self._algorithm, self._train, self._job = algorithm, train, job
        self._trainings = self._steps_before = 0

    @property
    def learning_rates(self) -> npt.NDArray[np.float64]:
        if self.result is not None and self.result.learning_rates:
            return np.array(self.result.learning_rates)
        if self.num_steps and (self.training.schedule != "constant" or self.training.warmup_steps):
            raise ConfigError(
                f"algorithm {self._algorithm.name!r} needs the learning rate of each step, which task "
                f"{self.task.name!r} does not return",
                hint=Feature.SCHEDULE.fix,
            )
        return np.full(self.num_steps, self.training.learning_rate)

    def train(
        self,
        start: Model,
        correction: Correction | None = None,
        *,
        task: Any = None,
        training: LocalTraining | None = None,
        local: bool = False,
    ) -> Model:
        if self.private and (training is not None or task is not None or self._trainings >= self._algorithm.trainings):
            raise ConfigError(
                f"algorithm {self._algorithm.name!r} trains more often, or with other data or settings, than the "
                "privacy ledger was charged for"
            )
        reports: list[int] = []

        def report(steps: int) -> None:
            reports[:] = [steps]
            self._job.report(self._steps_before + steps)

        job = replace(self._prepare_job(correction, training or self.training, local=local), report=report)
        result = self._train(self.task if task is None else task, start, job)
        self._trainings += 1
        self._steps_before += max([result.num_steps, *reports])
        if result.num_examples:
            self._require_followed(job, result, reported=bool(reports))
        if not local:
            self.result, self.num_examples, self.num_steps = result, result.num_examples, result.num_steps
            self.task_extras = result.extras
        return result.model

    def open_training_set(self) -> TrainingSet:
        if self.private:
            raise ConfigError(f"algorithm {self._algorithm.name!r} reads examples outside DP-SGD")

        def check() -> None:  # each example counts as a step of progress
            self._steps_before += 1
            self._job.report(self._steps_before)

        return open_training_set(self.task, self.received, self._job, check)

    def _prepare_job(self, correction: Correction | None, training: LocalTraining, *, local: bool) -> TrainingJob:
        """Return the job that the task sees. It has no algorithm, so wrappers can call ``train_model`` again."""
        proximal = None if local else pull_towards(self.received, training.proximal_mu)
        if correction is not None or local:  # a task that reads proximal_mu must not add the term a second time
            training = training.model_copy(update={"proximal_mu": 0.0})
        if local:  # the kept state belongs to the training of the global model
            training = training.model_copy(update={"keep_optimizer_state": False})
        if training.max_seconds is not None and self._algorithm.trainings > 1:  # the budget is that of the round
            training = training.model_copy(update={"max_seconds": training.max_seconds / self._algorithm.trainings})
        total = correction + proximal if correction and proximal else correction or proximal
        corrector = GradientCorrector(total, self.received.layout, required=correction is not None) if total else None
        folder = self._job.checkpoints
        if folder is not None and self._trainings:
            folder /= f"training-{self._trainings + 1}"
        job = replace(self._job, algorithm=None, training=training, corrector=corrector, checkpoints=folder)
        if job.charged_steps is None:
            return job
        return replace(job, charged_steps=job.charged_steps // self._algorithm.trainings)  # one charge covers them all

    def _require_followed(self, job: TrainingJob, result: LocalResult, *, reported: bool) -> None:
        needs = f"algorithm {self._algorithm.name!r} needs task {self.task.name!r} to"
        if job.corrector and job.corrector.required and result.num_steps and (missed := job.corrector.list_unapplied()):
            raise ConfigError(
                f"{needs} correct its gradients, but it did not for tensor {missed[0]!r}",
                hint="before each optimizer step, call gradients = job.correct_gradients(weights, gradients) with "
                "NumPy, or job.correct_module(model) with PyTorch",
            )
        if self._algorithm.counts_steps and not reported and result.num_steps == 1 and job.training.steps != 1:
            raise ConfigError(f"{needs} count its steps", hint="call job.report(steps) after each optimizer step")
