"""Wrapper that replaces a task's training step, for simulated attackers and stragglers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from ..client_sdk.task import (
    DpSgdParameters,
    EvaluationOutline,
    LocalResult,
    Measurement,
    Task,
    TrainingJob,
    as_private,
    get_privacy_unit,
    outline_evaluation,
)
from ..client_sdk.trainer.evaluation import SplitTask, evaluate_units, find_count_layout, require_per_example
from ..metrics.layout import CountLayout
from ..models.layout import Layout
from ..models.modelfile import Model
from ..privacy.guarantee import Coverage


@dataclass(frozen=True, slots=True)
class TaskWrapper:
    """A task that uses ``train`` for both plain and private training, and delegates the rest to ``task``."""

    task: Task
    train: Callable[[Model, TrainingJob], LocalResult]

    @property
    def name(self) -> str:
        """The name of the wrapped task."""
        return self.task.name

    def layout(self) -> Layout:
        """Return the task's model layout."""
        return self.task.layout()

    def initial(self, seed: int) -> Model:
        """Return the task's initial model."""
        return self.task.initial(seed)

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """Return the task's DP-SGD parameters."""
        return as_private(self.task).private_terms(job)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """Call ``train``, which reads the privacy settings from the job."""
        return self.train(received, job)

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        """Return the task's digest of its held-out set, or "" if that may overlap the training set."""
        return self.task.fingerprint_split(check) if isinstance(self.task, SplitTask) else ""

    def evaluate(self, model: Model) -> Measurement:
        """Evaluate a model on the task's held-out examples."""
        return self.task.evaluate(model)

    def describe_counts(self, model: Model) -> CountLayout | None:
        """Return the layout of the task's pooled metrics, if it has them."""
        return find_count_layout(self.task, model)

    def outline_evaluation(self) -> EvaluationOutline:
        """Describe the task's evaluation."""
        return outline_evaluation(self.task)

    def evaluate_examples(self, model: Model) -> Iterable[Mapping[str, float]]:
        """Return the task's per-example metrics."""
        return require_per_example(self.task).evaluate_examples(model)

    @property
    def privacy_unit(self) -> Coverage:
        """The task's unit of differential privacy."""
        return get_privacy_unit(self.task)

    def evaluate_people(self, model: Model) -> Iterable[Sequence[Mapping[str, float]]]:
        """Return the task's metrics by privacy unit."""
        return evaluate_units(self.task, model)
