"""Task wrapper that reveals an honest site's update to omniscient attackers in the same process."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from ...client_sdk.task import LocalResult, Task, TrainingJob, job_seed
from ...client_sdk.training.algorithm.runner import train_model
from ...models.modelfile import Model
from ..task_wrapper import TaskWrapper


@dataclass(slots=True, eq=False)
class _CachedResult:
    round: int
    received: Model
    correction: str | None  # its digest
    result: LocalResult
    used_by_site: bool


def eavesdrop(task: Task, site: str, run_seed: int) -> Task:
    """Wrap a task so that it trains once per round, whether the site or an attacker calls it first.

    Training always uses the site's own seed, derived from ``run_seed``, so attackers see exactly what the site sends.
    If an attacker started from another model, as in gossip, or had another gradient correction, the site trains again.
    """
    last: _CachedResult | None = None

    def train(received: Model, job: TrainingJob) -> LocalResult:
        nonlocal last
        is_own, correction = job.site == site, job.corrector.correction.digest() if job.corrector else None
        if last is not None and last.round == job.round:
            same_start = np.array_equal(last.received.trainable_D, received.trainable_D)
            if not is_own or (same_start and last.correction == correction):
                if is_own and job.corrector:
                    job.corrector.take_terms()  # the cached training has applied them
                last.used_by_site |= is_own
                job.report(last.result.num_steps)
                return last.result
            if last.used_by_site:  # a further training in the round, such as that of Ditto's personal model
                return train_model(task, received, job)
        own = replace(job, site=site, seed=job_seed(run_seed, job.round, site))
        last = _CachedResult(job.round, received, correction, train_model(task, received, own), is_own)
        return last.result

    return TaskWrapper(task, train)
