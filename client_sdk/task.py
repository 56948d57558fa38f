"""What a site knows how to train: the contract between the SDK and a user's own code."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol, runtime_checkable

from ..core.clock import Clock, SystemClock
from ..errors import ConfigError
from ..layout import Layout
from ..modelfile import Model
from ..plan import ExamplePrivacy, LocalTraining
from ..privacy.events import Event, PoissonSampledGaussian


@dataclass(frozen=True, slots=True)
class DpSgdParameters:
    """One round of DP-SGD at a site.

    Attributes:
        privacy: the plan's.
        num_examples: N, which is taken to be public, as in the sampling rate.
        batch_size: L, the plan's: how many examples a step draws on average, and what its sum is divided by.
        steps: how many are taken at the most.
        noise_multiplier: σ, the standard deviation of the noise over the clip norm.
    """

    privacy: ExamplePrivacy
    num_examples: int
    batch_size: int
    steps: int
    noise_multiplier: float

    @property
    def sampling_probability(self) -> float:
        """q, with which each example is drawn into a step."""
        return self.batch_size / self.num_examples

    @property
    def events(self) -> tuple[Event, ...]:
        """What the round does to the examples, to be charged for before it starts."""
        return (
            PoissonSampledGaussian(
                noise_multiplier=self.noise_multiplier, sampling_probability=self.sampling_probability, steps=self.steps
            ),
        )


def no_report(_steps: int) -> None:
    """Tells nobody of progress."""


def never_stop() -> bool:
    """Nobody asks to stop."""
    return False


def no_check() -> None:
    """Nobody calls it off."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingJob:
    """One round's local training.

    Attributes:
        run: the run's id.
        round: the round, from 1.
        site: this site's name.
        training: how long, with which optimizer, how strong the proximal term.
        seed: everything random in this job derives from it, but noise and samples that must be private; the same job
            has the same seed again.
        privacy: DP-SGD, or None.
        rounds: how many rounds the run plans, over all of which a target ε holds.
        checkpoints: a folder that outlives the process, for resuming inside the round; or None.
        report: called with the number of steps done so far; progress keeps the round alive.
        should_stop: asked between steps; once true, the task returns what it has (partial work).
        clock: what ``training.max_seconds`` is measured with.
    """

    run: str
    round: int
    site: str
    training: LocalTraining
    seed: int
    privacy: ExamplePrivacy | None = None
    rounds: int = 1
    checkpoints: Path | None = None
    report: Callable[[int], None] = no_report
    should_stop: Callable[[], bool] = never_stop
    clock: Clock = field(default_factory=SystemClock)


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalResult:
    """What local training produced: the *trained* model, not the difference.

    Attributes:
        model: same layout as the model received.
        num_examples: how many of the site's examples the training rests on (its weight).
        num_steps: optimizer steps taken.
        metrics: means over the examples, by name, such as {"loss": 0.4}.
    """

    model: Model
    num_examples: int
    num_steps: int
    metrics: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """Metrics of one model on the site's held-out data: means over ``num_examples``."""

    num_examples: int
    metrics: Mapping[str, float]


class Task(Protocol):
    """A named piece of training code that lives at the site and never crosses the wire."""

    @property
    def name(self) -> str:
        """The name under which plans ask for it."""
        ...

    def layout(self) -> Layout:
        """The tensors of its model."""
        ...

    def initial(self, seed: int) -> Model:
        """A fresh model; the same seed gives the same model."""
        ...

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train from ``received``, which must not be changed."""
        ...

    def evaluate(self, model: Model) -> Measurement:
        """Measure ``model`` on held-out data."""
        ...


@runtime_checkable
class InterruptibleTask(Protocol):
    """A task whose evaluation can be called off while it goes on."""

    def evaluate_interruptibly(self, model: Model, check: Callable[[], None]) -> Measurement:
        """As ``Task.evaluate``. ``check`` is called again and again, and what it raises ends the evaluation."""
        ...


@runtime_checkable
class PrivateTask(Protocol):
    """A task that can train by DP-SGD."""

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """What ``job.privacy`` comes to at this site; what its ``events`` cost is charged before training begins.

        Raises:
            ConfigError: the task, its data or the target allow no such training.
        """
        ...

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """As ``Task.train``, with ``job.privacy``, which is not None.

        Raises:
            ConfigError: the model or the training cannot be had with such privacy.
        """
        ...


def train_model(task: Task, received: Model, job: TrainingJob) -> LocalResult:
    """Train as the job says; a task that knows of no privacy never gets a job that asks for it.

    Metrics of private training are dropped, since nothing noises them.

    Raises:
        ConfigError: privacy is asked for, and the task cannot have it.
    """
    if job.privacy is None:
        return task.train(received, job)
    return replace(as_private(task).train_privately(received, job), metrics={})


def dp_sgd_parameters(task: Task, job: TrainingJob) -> DpSgdParameters | None:
    """What the job's privacy comes to, to be charged for before it is trained; None if it asks for none.

    Raises:
        ConfigError: as ``trained``, and ``PrivateTask.private_terms``.
    """
    return None if job.privacy is None else as_private(task).private_terms(job)


def as_private(task: Task) -> PrivateTask:
    """The task, if it can train by DP-SGD.

    Raises:
        ConfigError: it cannot.
    """
    if not isinstance(task, PrivateTask):
        raise ConfigError(
            f"task {task.name!r} cannot train by DP-SGD, which the plan's [privacy] asks for",
            hint="only tasks whose training loop is foedus' own can, as TorchTask",
        )
    return task


def evaluate_model(task: Task, model: Model, check: Callable[[], None]) -> Measurement:
    """``task.evaluate(model)``, ended by what ``check`` raises as soon as the task lets it."""
    if isinstance(task, InterruptibleTask):
        return task.evaluate_interruptibly(model, check)
    return task.evaluate(model)


def job_seed(run_seed: int, round: int, site: str) -> int:
    """The seed of one site's work in one round: 63 bits of SHA-256 over all three."""
    text = f"foedus/job-seed/{run_seed}/{round}/{site}".encode()
    return int.from_bytes(hashlib.sha256(text).digest()[:8], "big") >> 1
