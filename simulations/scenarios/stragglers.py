"""The straggler model of the FedProx paper (Li et al. 2020, section 5.2)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from random import Random

from ...client_sdk.dpsgd.calibration import resolve_privacy
from ...client_sdk.task import LocalResult, Task, TrainingJob
from ...client_sdk.training.algorithm.runner import dp_sgd_parameters, train_model
from ...errors import ConfigError
from ...models.modelfile import Model
from ...plan import Plan
from ..inprocess.cohort import sample_cohort
from ..resolution import adapt_plan, select_sites
from ..task_wrapper import TaskWrapper


def add_stragglers(tasks: Mapping[str, Task], plan: Plan, *, share: float, dropped: bool) -> dict[str, Task]:
    """Wrap the tasks so that a random ``share`` of each round's cohort straggles.

    A straggler completes a uniformly random number of the planned epochs, at least one, and sends its partial work.
    With ``dropped``, it sends an update of zero weight instead.

    Raises:
        ConfigError: The plan chooses its DP-SGD settings automatically.
    """
    if plan.is_tuned:
        raise ConfigError(
            'stragglers cannot be simulated with privacy.tune = "auto", whose calibration they would change',
            hint="remove that key and set [training] and privacy.clip_norm",
        )

    @cache
    def resolve_plan() -> Plan:
        return adapt_plan(plan, tasks)  # the resolver may change the cohort's size

    @cache
    def sample_stragglers(round: int) -> list[str]:
        cohort = sample_cohort(resolve_plan(), select_sites(plan, tasks), round)
        return Random(f"foedus/slow/{plan.seed}/{round}").sample(cohort, int(share * len(cohort)))

    def wrap(task: Task) -> Task:
        def train(received: Model, job: TrainingJob) -> LocalResult:
            if job.site not in sample_stragglers(job.round):
                return train_model(task, received, job)
            if dropped:
                return LocalResult(model=received, num_examples=0, num_steps=0)
            epochs = Random(f"foedus/epochs/{job.seed}").randint(1, job.training.epochs or 1)
            planned = dp_sgd_parameters(task, job)
            partial_job = replace(
                job,
                training=job.training.model_copy(update={"epochs": epochs}),
                privacy=resolve_privacy(planned) if planned else None,  # keep the noise calibrated for all epochs
            )
            return train_model(task, received, partial_job)

        return TaskWrapper(task, train)

    return {name: wrap(task) for name, task in tasks.items()}
