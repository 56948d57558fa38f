"""A site's task that is trained in another way, and is the same otherwise."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from ..client_sdk.rounds.evaluation import require_per_example
from ..client_sdk.task import DpSgdParameters, LocalResult, Measurement, Task, TrainingJob, as_private
from ..layout import Layout
from ..modelfile import Model


@dataclass(frozen=True, slots=True)
class TaskWrapper:
    """``task``, but for ``train``, which is asked for private training too."""

    task: Task
    train: Callable[[Model, TrainingJob], LocalResult]

    @property
    def name(self) -> str:
        """The task's."""
        return self.task.name

    def layout(self) -> Layout:
        """The tensors of its model."""
        return self.task.layout()

    def initial(self, seed: int) -> Model:
        """Its fresh model."""
        return self.task.initial(seed)

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """What its privacy comes to."""
        return as_private(self.task).private_terms(job)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """As ``train``."""
        return self.train(received, job)

    def evaluate(self, model: Model) -> Measurement:
        """What it measures."""
        return self.task.evaluate(model)

    def evaluate_examples(self, model: Model) -> Iterable[Mapping[str, float]]:
        """Return the task's per-example metrics."""
        return require_per_example(self.task).evaluate_examples(model)
