"""An honest site whose update the attackers see before it leaves."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from ...client_sdk.task import LocalResult, Task, TrainingJob, job_seed, train_model
from ...modelfile import Model
from ..task_wrapper import TaskWrapper


@dataclass(frozen=True, slots=True, eq=False)
class _Trained:
    round: int
    received: Model
    result: LocalResult


def eavesdrop(task: Task, site: str, run_seed: int) -> Task:
    """The site's task, trained once a round, whoever asks first: the site, or an attacker in the same process.

    What it trains is what the site sends, since its seed is the site's own, whoever asks. Only by gossip, where sites
    have models of their own, may an attacker that asks first have begun with another one: the site then trains anew.

    Args:
        task: the site's.
        site: its name.
        run_seed: the plan's seed.
    """
    last: _Trained | None = None

    def train(received: Model, job: TrainingJob) -> LocalResult:
        nonlocal last
        if (
            last is None
            or last.round != job.round
            or (job.site == site and not np.array_equal(last.received.trainable_D, received.trainable_D))
        ):
            own = replace(job, site=site, seed=job_seed(run_seed, job.round, site))
            last = _Trained(job.round, received, train_model(task, received, own))
        else:
            job.report(last.result.num_steps)
        return last.result

    return TaskWrapper(task, train)
