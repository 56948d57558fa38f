"""A site's step of DP-SGD with shared noise: the task sums clipped gradients, and the server takes the step."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from ...core.parameters import use_parameters
from ...errors import ConfigError
from ...models.modelfile import Model
from ...privacy.secagg.parameters.shared_noise import ClippedSum
from ..task import DpSgdParameters, Task, TrainingJob

USE_LOCAL_NOISE = 'set privacy.noise = "local"'


@runtime_checkable
class SharedNoiseTask(Protocol):
    """A ``PrivateTask`` that supports ``privacy.noise = "shared"``."""

    def sum_clipped_gradients(
        self, received: Model, job: TrainingJob
    ) -> tuple[npt.NDArray[np.float32], DpSgdParameters]:
        """Return the sum of one Poisson sample's clipped gradients at ``received``, and the job's ``private_terms``.

        The sum has no noise, and the order of ``received.trainable_D``.
        """
        ...


def require_shared_noise(task: Task) -> SharedNoiseTask:
    """Return the task as a ``SharedNoiseTask``; raise ConfigError if it cannot follow a plan with shared noise."""
    if not isinstance(task, SharedNoiseTask):
        raise ConfigError(
            f"task {task.name!r} does not support shared noise",
            hint=f"use a TorchTask without a cluster, or {USE_LOCAL_NOISE}",
        )
    if callable(getattr(task, "optimizer", None)):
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
        sum_D, terms = require_shared_noise(task).sum_clipped_gradients(received, job)
    return ClippedSum(
        sum_D=sum_D,
        clip_norm=terms.privacy.clip_norm,
        noise_multiplier=terms.noise_multiplier,
        batch_size=terms.batch_size,
        num_examples=terms.num_examples,
    )
