"""A task whose data changes between rounds, for simulating continual learning."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ..algorithms.interface.training_set import TrainingSet
from ..client_sdk.task import DpSgdParameters, LocalResult, Measurement, Task, TrainingJob, as_private
from ..client_sdk.training.algorithm.examples import open_training_set
from ..errors import ConfigError
from ..models.layout import Layout
from ..models.modelfile import Model


@dataclass(frozen=True, slots=True)
class TaskSequence:
    """A site that trains on each of several tasks in turn, and on the last until the run ends.

    It evaluates all of them. Each metric is their mean, and is also reported for each, as in "task1/accuracy".

    Attributes:
        tasks: Tasks with the same name and model, and different data.
        rounds_per_task: The number of rounds after which the data changes.
    """

    tasks: Sequence[Task]
    rounds_per_task: int

    def __post_init__(self) -> None:
        if not self.tasks or self.rounds_per_task < 1:
            raise ConfigError("a TaskSequence needs at least one task and one round per task")

    @property
    def name(self) -> str:
        return self.tasks[0].name

    def layout(self) -> Layout:
        return self.tasks[0].layout()

    def initial(self, seed: int) -> Model:
        return self.tasks[0].initial(seed)

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        return self._select(job).train(received, job)

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        return as_private(self._select(job)).private_terms(job)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        return as_private(self._select(job)).train_privately(received, job)

    def open_training_set(self, received: Model, job: TrainingJob, check: Callable[[], None]) -> TrainingSet:
        return open_training_set(self._select(job), received, job, check)

    def evaluate(self, model: Model) -> Measurement:
        results = [task.evaluate(model) for task in self.tasks]
        names = [name for name in results[0].metrics if all(name in result.metrics for result in results)]
        metrics = {name: sum(result.metrics[name] for result in results) / len(results) for name in names}
        for number, result in enumerate(results, 1):
            metrics |= {f"task{number}/{name}": value for name, value in result.metrics.items()}
        return Measurement(num_examples=sum(result.num_examples for result in results), metrics=metrics)

    def _select(self, job: TrainingJob) -> Task:
        return self.tasks[min((job.round - 1) // self.rounds_per_task, len(self.tasks) - 1)]
