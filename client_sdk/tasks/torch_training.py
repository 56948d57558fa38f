"""Train a ``TorchTask`` for one round, with the built-in loop or with its own."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from torch import nn

from ...algorithms.private_training.selection import select_private_training
from ...errors import ConfigError
from ...metrics.reported import flatten_metrics
from ...models.modelfile import Model
from ..dpsgd.units import plan_people
from ..task import DpSgdParameters, LocalResult, TrainingJob
from ..training.algorithm.optimizer_state import KeptOptimizer
from ..training.algorithm.runner import with_proximal_term
from ..training.checkpoint import Checkpoint, PeriodicSaver
from ..training.conversion import module_to_model
from ..training.loading import avoid_single_example
from ..training.loss_scale import LossScale
from ..training.order import length_of
from ..training.precision import needs_loss_scale
from ..training.rng import isolated_randomness
from ..training.schedule import list_rates, track_steps
from ..training.trainer import (
    GradientMethod,
    MinibatchGradient,
    module_mode,
    train_modules,
)
from ..training.update import Updater
from .recipe import apply_schedule
from .torch_columns import train_or_measure
from .torch_data import TaskData
from .torch_dp_sgd import TaskDpSgd

if TYPE_CHECKING:
    from .torch_task import TorchTask, Train


@dataclass(frozen=True, slots=True)
class TaskTraining:
    """The training loop of a task. It calls the task's public methods, which a subclass may override."""

    task: TorchTask

    def run(self, received: Model, job: TrainingJob, terms: DpSgdParameters | None) -> LocalResult:
        """Train with the built-in loop, which uses DP-SGD if there are ``terms``."""
        return train_or_measure(self.task, received, job, terms, partial(self._run, received, job, terms))

    def _run(self, received: Model, job: TrainingJob, terms: DpSgdParameters | None) -> LocalResult:
        if terms is None:
            return self._train(self.task.load_module(received), received, job, None)
        with TaskDpSgd(self.task).borrow_module(received, job) as (module, base):
            return self._train(module, received, job, terms, base)

    def _train(
        self, module: nn.Module, received: Model, job: TrainingJob, terms: DpSgdParameters | None, base: bytes = b""
    ) -> LocalResult:
        private, job = terms is not None, with_proximal_term(received, job)
        data = self.task.training_batches(job, self.task.checked_device, private=private)
        data, job = avoid_single_example(data, job, self.task.micro_batch_size)
        people = self.task.find_units(data.examples, data.check) if private else None
        plan = data.plan(job) if people is None else plan_people(job.training, people)
        if not plan.num_steps:
            return LocalResult(model=received, num_examples=0, num_steps=0)
        scale = LossScale() if needs_loss_scale(self.task.precision, module) and not private else None
        method: GradientMethod
        tuning, optimizer, last_step = None, self.task.optimizer, plan.num_steps
        if terms is not None:
            tuning, last_step = TaskDpSgd(self.task).read_tuning(terms, job), terms.steps
            method = dp_sgd = TaskDpSgd(self.task).build(terms, job, module, data, people, tuning, base=base)
            if tuning is not None:
                job = tuning.job
            if select_private_training(terms.privacy).replaces_optimizer:
                optimizer = None
        job = apply_schedule(self.task.recipe, job, last_step, plan.num_examples)
        updater = Updater(
            module,
            job.training,
            optimizer,
            received.arrays(),
            private=private,
            loss_scale=scale,
            corrector=job.corrector,
        )
        if terms is None:
            method = MinibatchGradient(
                module, data, self.task.loss, job, plan, updater, self.task.micro_batch_size, self.task.precision
            )
        kept = None
        if job.training.keep_optimizer_state:
            kept = KeptOptimizer(updater.optimizer, updater.named_weights, job.state)
            kept.restore()  # a checkpoint of this round then replaces it
        checkpoint = Checkpoint.for_job(job, received, plan.num_examples, self._checkpoint_variant(job, updater))
        start = saver = None
        if checkpoint:
            start = checkpoint.restore(module, updater)
            saver = PeriodicSaver(checkpoint, module, updater, job.clock, self.task.checkpoint_seconds)
        progress = train_modules([module], job, method, updater, data.device, start, saver)
        extras = tuning.finish(dp_sgd) if tuning else {}
        if terms is not None:
            updater.clear()
            self.task.rehearsals.note_optimizer_bytes(job, updater.count_bytes(data.device))
            self.task.rehearsals.note_example(job, dp_sgd.try_example())
        if kept and progress.num_steps:
            kept.save()
        updater.finish()
        trained = module_to_model(module, self.task.layout(), received) if progress.num_steps else received
        if checkpoint:
            checkpoint.discard()
        return LocalResult(
            model=trained,
            extras=extras,
            num_examples=plan.num_examples if progress.num_steps or tuning else 0,
            num_steps=progress.num_steps,
            learning_rates=list_rates(job, progress.num_steps, last_step),
            metrics={"loss": progress.loss_sum / progress.num_seen}
            if job.privacy is None and progress.num_seen
            else {},
        )

    def _checkpoint_variant(self, job: TrainingJob, updater: Updater) -> str:
        """Describe the optional settings that a checkpoint depends on; "" for their defaults."""
        groups = [len(group["params"]) for group in updater.optimizer.param_groups]
        settings = {
            f"/{type(updater.optimizer).__name__}{groups}": self.task.optimizer,
            f"/micro-batches of {self.task.micro_batch_size}": self.task.micro_batch_size,
            f"/{self.task.precision}": self.task.precision != "as-built",
            "/per person": self.task.person is not None and job.privacy is not None,
            f"/{job.rounds} rounds": job.training.schedule_span == "run",
        }
        correction = f"/{job.corrector.correction.digest()}" if job.corrector and job.corrector.required else ""
        return "".join(text for text, applies in settings.items() if applies) + correction

    def run_function(self, train: Train, received: Model, job: TrainingJob) -> LocalResult:
        """Train with the task's ``train_function``."""
        return train_or_measure(self.task, received, job, None, partial(self._run_function, train, received, job))

    def _run_function(self, train: Train, received: Model, job: TrainingJob) -> LocalResult:
        module, examples = self.task.load_module(received), TaskData(self.task).lend_training_set(job)
        if length_of(examples) == 0:
            return LocalResult(model=received, num_examples=0, num_steps=0)
        if TaskData(self.task).find_table(examples):
            raise ConfigError(
                f"task {self.task.name!r} numbers its classes differently from the run, and has its own train_function",
                hint="number the classes like the run",
            )
        tracked_job, num_steps = track_steps(with_proximal_term(received, job))
        with isolated_randomness(job.seed, self.task.checked_device), module_mode(module, training=True):
            num_examples, metrics = train(module, examples, tracked_job)
        return LocalResult(
            model=module_to_model(module, self.task.layout(), received),
            num_examples=num_examples,
            num_steps=num_steps(),
            metrics=flatten_metrics(metrics, num_examples),
        )
