"""Task wrapper that turns an ordinary site into a Byzantine site.

The SDK and the server are unaware of it: the site enrols, trains and uploads like any other. To use it, point the task
entry in ``site.toml`` to a function that returns ``Malicious(...)``.

Shape suffixes: A attackers, D parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import numpy.typing as npt

from ...client_sdk.task import (
    DpSgdParameters,
    LocalResult,
    Measurement,
    Task,
    TrainingJob,
    as_private,
    get_privacy_unit,
    job_seed,
)
from ...client_sdk.trainer.evaluation import SplitTask
from ...client_sdk.training.algorithm.runner import train_model
from ...client_sdk.training.schedule import track_steps
from ...errors import ConfigError
from ...models.layout import Layout
from ...models.modelfile import Model
from ...privacy.guarantee import Coverage
from .knowledge import Attack

Vector = npt.NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class _Observation:
    """The global model at the start of a round, and the update that produced it."""

    run: str
    round: int
    received_D: Vector
    last_D: Vector | None


class Malicious:
    """A task that trains like ``task`` and then replaces its update with the output of ``attack``.

    Buffers, counters and training metrics are those of honest training, so only the update can expose the attacker.
    Evaluation reports no examples, so the attacker does not distort the run's evaluation metrics.

    Args:
        task: The task on the attacker's own data. For a backdoor or label flipping, pass a task on poisoned data.
        attack: The attack to apply. None sends the trained update unchanged.
        colluders: Tasks on data known to the attacker, such as other sites' data. They are trained every round to
            estimate the honest updates. If empty, the attacker's own update is the estimate.
        num_attackers: The number of colluding malicious sites.
        index: This site's index among the attackers, from 0 to ``num_attackers - 1``.
        num_updates: The total number of updates per round. Defaults to one per colluder and attacker.
        claims: The number of examples to report. Defaults to the true number.
    """

    def __init__(
        self,
        task: Task,
        attack: Attack | None = None,
        *,
        colluders: Sequence[Task] = (),
        num_attackers: int = 1,
        index: int = 0,
        num_updates: int | None = None,
        claims: int | None = None,
    ) -> None:
        if not 0 <= index < num_attackers:
            raise ConfigError(f"attacker {index} of {num_attackers} does not exist, expected 0 to {num_attackers - 1}")
        self._task = task
        self._attack = attack
        self._colluders = tuple(colluders)
        self._num_attackers = num_attackers
        self._index = index
        self._num_updates = num_updates or max(len(self._colluders), 1) + num_attackers
        self._claims = claims
        self._previous: _Observation | None = None

    @property
    def name(self) -> str:
        """The name of the honest task."""
        return self._task.name

    def layout(self) -> Layout:
        """Return the model layout of the wrapped task."""
        return self._task.layout()

    def initial(self, seed: int) -> Model:
        """Return the initial model of the wrapped task."""
        return self._task.initial(seed)

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train the task and the colluders, then replace the update with the crafted one."""
        last_D = self._track_global_update(received, job)
        counting_job, num_steps = track_steps(job)
        own = train_model(self._task, received, counting_job)
        model = own.model
        if self._attack is not None:
            own_D = model.trainable_D - received.trainable_D
            honest = self._train_colluders(received, counting_job, num_steps()) or [own_D]
            rows_AD = self._attack(
                honest,
                self._num_attackers,
                self._num_updates,
                # All attackers share this seed, so they draw the same rows and each sends its own.
                job_seed(0, job.round, job.run),
                own_D=own_D,
                last_D=last_D,
                layout=received.layout,
            )
            with np.errstate(over="ignore", invalid="ignore"):
                model = replace(model, trainable_D=received.trainable_D + rows_AD[self._index])
        claims = own.num_examples if self._claims is None else self._claims
        return replace(own, model=model, num_examples=claims)

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """Return the DP-SGD parameters of the wrapped task."""
        return as_private(self._task).private_terms(job)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """Call ``train``. The attack's inputs are trained with DP-SGD, but it gives no guarantee of its own."""
        return self.train(received, job)

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        """Return the wrapped task's digest of its held-out set, or "" if that may overlap the training set."""
        return self._task.fingerprint_split(check) if isinstance(self._task, SplitTask) else ""

    def evaluate(self, model: Model) -> Measurement:
        """Report no examples and no metrics."""
        self.layout().require(model.layout, f"task {self.name!r}")
        return Measurement(num_examples=0, metrics={})

    def evaluate_examples(self, model: Model) -> list[dict[str, float]]:
        """Return no examples, like ``evaluate``."""
        self.layout().require(model.layout, f"task {self.name!r}")
        return []

    @property
    def privacy_unit(self) -> Coverage:
        """The wrapped task's unit of differential privacy."""
        return get_privacy_unit(self._task)

    def evaluate_people(self, model: Model) -> list[list[dict[str, float]]]:
        """Return no people, like ``evaluate``."""
        return [[example] for example in self.evaluate_examples(model)]

    def _train_colluders(self, received: Model, job: TrainingJob, steps_before: int) -> list[Vector]:
        """Return the colluders' updates. Their steps count as the attacker's progress, to keep the round open."""
        updates = []
        for number, colluder in enumerate(self._colluders):
            seed = job_seed(job.seed, job.round, f"colluder {number}")
            report = partial(_report_with_offset, job.report, steps_before)
            own = replace(job, seed=seed, checkpoints=None, report=report, charged_rate=None)  # other data, no ledger
            result = train_model(colluder, received, replace(own, state=job.state.fork()))
            steps_before += result.num_steps
            updates.append(result.model.trainable_D - received.trainable_D)
        return updates

    def _track_global_update(self, received: Model, job: TrainingJob) -> Vector | None:
        """Return the previous round's global update, or None in the first observed round."""
        previous = self._previous
        if previous is None or previous.run != job.run:
            last_D = None
        elif previous.round == job.round:
            return previous.last_D  # a retry of the same round, from the same model
        else:
            last_D = received.trainable_D - previous.received_D
        self._previous = _Observation(job.run, job.round, received.trainable_D.copy(), last_D)
        return last_D


def _report_with_offset(report: Callable[[int], None], steps_before: int, steps: int) -> None:
    report(steps_before + steps)
