"""Task wrapper that reveals an honest site's update to omniscient attackers in the same process."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from ...client_sdk.task import LocalResult, Task, TrainingJob, job_seed, train_model
from ...modelfile import Model
from ..task_wrapper import TaskWrapper


@dataclass(frozen=True, slots=True, eq=False)
class _CachedResult:
    round: int
    received: Model
    result: LocalResult


def eavesdrop(task: Task, site: str, run_seed: int) -> Task:
    """Wrap a task so that it trains once per round, whether the site or an attacker calls it first.

    Training always uses the site's own seed, derived from ``run_seed``, so attackers see exactly what the site sends.
    In gossip, an attacker may have started from a different model, in which case the site trains again.
    """
    last: _CachedResult | None = None

    def train(received: Model, job: TrainingJob) -> LocalResult:
        nonlocal last
        if (
            last is None
            or last.round != job.round
            or (job.site == site and not np.array_equal(last.received.trainable_D, received.trainable_D))
        ):
            own = replace(job, site=site, seed=job_seed(run_seed, job.round, site))
            last = _CachedResult(job.round, received, train_model(task, received, own))
        else:
            job.report(last.result.num_steps)
        return last.result

    return TaskWrapper(task, train)
