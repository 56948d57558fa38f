"""The task of a hospital that shares its process, and the frozen weights, with others."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

from torch.utils.data import TensorDataset

from ...client_sdk.losses import ClassificationLoss
from ...client_sdk.task import DpSgdParameters, LocalResult, TrainingJob
from ...client_sdk.tasks.torch_task import TorchTask
from ...models.modelfile import Model
from .model import SharedBase

NAME = "chapters"
ATTACK_SCALE = 10.0  # enough for a tenth of the sites to cancel the mean
REPORT_SECONDS = 2.0


class Turns:
    """Lets one site train at a time, which bounds the memory of the activations.

    Planning goes first, because a site joins the key exchange only after it, and reports no progress meanwhile.
    """

    def __init__(self) -> None:
        self._changed, self._num_active = threading.Condition(), 0

    @contextmanager
    def plan(self) -> Iterator[None]:
        """Keep further sites from starting to train during the block."""
        with self._changed:
            self._num_active += 1
        try:
            yield
        finally:
            self._finish()

    @contextmanager
    def train(self, job: TrainingJob) -> Iterator[None]:
        """Wait until no site plans or trains."""
        with self._changed:
            while not self._changed.wait_for(lambda: not self._num_active, REPORT_SECONDS):
                job.report(0)  # keeps the site from timing out, and raises if the job was cancelled
            self._num_active += 1
        try:
            yield
        finally:
            self._finish()

    def _finish(self) -> None:
        with self._changed:
            self._num_active -= 1
            self._changed.notify_all()


_turns = Turns()


@dataclass(frozen=True, kw_only=True)
class HospitalTask(TorchTask):
    """A task that takes turns with the others of its process.

    Attributes:
        is_attacker: Send the update multiplied by ``-ATTACK_SCALE``.
        before_training: Called with each job before it waits for its turn.
    """

    is_attacker: bool = False
    before_training: Callable[[TrainingJob], None] = lambda _job: None

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        with _turns.plan():
            return super().private_terms(job)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        self.before_training(job)
        with _turns.train(job):
            result = super().train_privately(received, job)
        if not self.is_attacker:
            return result
        update_D = result.model.trainable_D - received.trainable_D
        return replace(result, model=replace(result.model, trainable_D=received.trainable_D - ATTACK_SCALE * update_D))


def build_task(base: SharedBase, data: TensorDataset) -> HospitalTask:
    """Return an honest hospital's task."""
    loss = ClassificationLoss()
    return HospitalTask(
        name=NAME, model=base.build, loss=loss, example_losses=loss.per_example, train_data=lambda: data
    )
