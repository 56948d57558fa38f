"""Ask tasks for the structure of their model, as their rehearsal has observed it."""

from __future__ import annotations

from collections.abc import Mapping

from ....algorithms.tuning.run_structure import choose_structure, select_debiasing
from ....plan import Plan
from ...task import Task, TrainingJob, job_seed
from .runner import dp_sgd_parameters


def read_structure(task: Task, job: TrainingJob) -> str:
    """Return the encoded structure, or "" if the task observes none. Raises like ``dp_sgd_parameters``."""
    return getattr(dp_sgd_parameters(task, job), "observed_structure", "")  # a task may return an object of its own


def poll_structure(plan: Plan, tasks: Mapping[str, Task], run: str) -> str:
    """Return the structure that a server would settle for a resolved plan, among sites with these tasks."""
    if not plan.is_tuned:
        return ""
    reports = []
    for site, task in tasks.items():
        job = TrainingJob(
            run=run,
            round=1,
            site=site,
            training=plan.training,
            seed=job_seed(plan.seed, 1, site),
            privacy=plan.example_privacy,
            rounds=plan.rounds,
            algorithm=plan.algorithm,
        )
        try:
            reports.append(read_structure(task, job))
        except Exception:  # noqa: BLE001, S112  (the site's first round raises it again)
            continue
    return select_debiasing(plan, choose_structure(reports))
