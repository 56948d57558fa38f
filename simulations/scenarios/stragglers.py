"""Sites that are too slow in some rounds, as the FedProx paper has them (Li et al. 2020, section 5.2)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from random import Random

from ...client_sdk.dpsgd.calibration import resolve_privacy
from ...client_sdk.task import LocalResult, Task, TrainingJob, dp_sgd_parameters, train_model
from ...modelfile import Model
from ...plan import Plan
from ..inprocess.cohort import sample_cohort
from ..task_wrapper import TaskWrapper


def add_stragglers(tasks: Mapping[str, Task], plan: Plan, *, share: float, dropped: bool) -> dict[str, Task]:
    """The sites' tasks, if in each round the same share of its cohort is slow, drawn anew.

    Slow sites get to 1, 2, … or all of the planned epochs, each as likely, and send what they have; or, ``dropped``, an
    update without weight.
    """

    @cache
    def slow(round: int) -> list[str]:
        cohort = sample_cohort(plan, tasks, round)
        return Random(f"foedus/slow/{plan.seed}/{round}").sample(cohort, int(share * len(cohort)))

    def of(task: Task) -> Task:
        def train(received: Model, job: TrainingJob) -> LocalResult:
            if job.site not in slow(job.round):
                return train_model(task, received, job)
            if dropped:
                return LocalResult(model=received, num_examples=0, num_steps=0)
            epochs = Random(f"foedus/epochs/{job.seed}").randint(1, job.training.epochs or 1)
            planned = dp_sgd_parameters(task, job)
            partly = replace(
                job,
                training=job.training.model_copy(update={"epochs": epochs}),
                privacy=resolve_privacy(planned) if planned else None,  # the noise of all epochs, however few are done
            )
            return train_model(task, received, partly)

        return TaskWrapper(task, train)

    return {name: of(task) for name, task in tasks.items()}
