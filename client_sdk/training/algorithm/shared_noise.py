"""A site's step of DP-SGD with shared noise: the task sums clipped gradients, and the server takes the step."""

from __future__ import annotations

from dataclasses import replace
from typing import Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from ....algorithms.private_training.selection import select_private_training
from ....core.parameters import use_parameters
from ....errors import ConfigError
from ....models.modelfile import Model
from ....privacy.secagg.parameters.shared_noise import ClippedSum
from ...task import DpSgdParameters, Task, TrainingJob
from .initial_model import prepare_initial

USE_LOCAL_NOISE = 'set privacy.noise = "local"'


@runtime_checkable
class SharedNoiseTask(Protocol):
    """A ``PrivateTask`` that supports ``privacy.noise = "shared"``."""

    def sum_clipped_gradients(self, received: Model, job: TrainingJob) -> ClippedSum:
        """Return the sum of one Poisson sample's clipped gradients at ``received``, from ``build_clipped_sum``."""
        ...


def build_clipped_sum(
    terms: DpSgdParameters, sum_D: npt.NDArray[np.float32], statistics_S: npt.NDArray[np.float64] | None = None
) -> ClippedSum:
    """Give a step's sums the noise and the batch sizes that the ledger was charged for.

    Args:
        terms: The job's ``private_terms``.
        sum_D: The sum of the clipped gradients, without noise, in the order of the model's trainable values.
        statistics_S: In a tuned run, the sum of the examples' statistics.
    """
    gradients = ClippedSum(
        sum_D=sum_D if terms.trains else np.zeros_like(sum_D),
        clip_norm=terms.privacy.clip_norm,
        noise_multiplier=terms.noise_multiplier,
        batch_size=terms.batch_size,
        num_examples=terms.num_examples,
    )
    if statistics_S is None:
        return gradients
    statistics = replace(gradients, sum_D=np.zeros_like(statistics_S), clip_norm=1.0)
    if (event := terms.measurement) is not None:
        expected = event.sampling_probability * terms.num_examples
        statistics = replace(
            statistics, sum_D=statistics_S, noise_multiplier=event.noise_multiplier, batch_size=expected
        )
    return replace(gradients, statistics=statistics)


def require_shared_noise(task: Task, job: TrainingJob) -> SharedNoiseTask:
    """Return the task as a ``SharedNoiseTask``; raise ConfigError if it cannot follow a plan with shared noise."""
    if not isinstance(task, SharedNoiseTask):
        raise ConfigError(
            f"task {task.name!r} does not support shared noise",
            hint=f"use a TorchTask, or {USE_LOCAL_NOISE}",
        )
    if callable(getattr(task, "optimizer", None)) and not select_private_training(job).replaces_optimizer:
        raise ConfigError(
            f"task {task.name!r} has its own optimizer, but with shared noise the server takes every step",
            hint=f"replace the task's optimizer with the plan's [server_optimizer], or {USE_LOCAL_NOISE}",
        )
    return task


def compute_clipped_sum(task: Task, received: Model, job: TrainingJob) -> ClippedSum:
    """Run a job with shared noise.

    Raises:
        ConfigError: the task does not support it.
    """
    with use_parameters(job.training.parameters):
        return require_shared_noise(task, job).sum_clipped_gradients(_choose_start(received, job), job)


def _choose_start(received: Model, job: TrainingJob) -> Model:
    """Return the weights at which to take the gradients. Automatic settings measure without an untrained head."""
    if job.round > 2:
        return received
    start = prepare_initial(received, job.algorithm, job.broadcast)
    if job.round == 2 and start is not received:  # here, only the server can change the weights
        raise ConfigError(
            "the head's random initial weights are too large for its inputs, and the server has not shrunk them",
            hint="scale the features to about 1, and submit again",
        )
    return start
