"""Building the sites of a scenario case: tasks, data partition, stragglers and attackers.

Stragglers follow the FedProx paper (Li et al. 2020, section 5.2).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache
from inspect import signature
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, cast

import numpy as np
import numpy.typing as npt

from ...client_sdk.dpsgd.calibration import resolve_privacy
from ...client_sdk.task import LocalResult, Task, TrainingJob
from ...client_sdk.tasks.entry import load_attribute
from ...client_sdk.training.algorithm.runner import dp_sgd_parameters, train_model
from ...core.name_lookup import require_parameters
from ...errors import ConfigError
from ...models.modelfile import Model
from ...plan import Plan
from ..attacks import Malicious, attack
from ..attacks.eavesdropping import eavesdrop
from ..inprocess.cohort import sample_cohort
from ..partitions import Holdings, dirichlet, iid, quantities, shards
from ..partitions.partitioners import Indices, name_sites
from ..resolution import adapt_plan, select_sites
from ..task_wrapper import TaskWrapper
from .settings import Attack, Case, Partition

if TYPE_CHECKING:
    from ...client_sdk.tasks.torch_task import TorchTask

LABEL_FLIP = "label-flip"


@dataclass(frozen=True, slots=True, eq=False)
class CaseSites:
    """The tasks by site name, and the label counts if the examples have labels."""

    tasks: Mapping[str, Task]
    holdings: Holdings | None = None


def build_sites(case: Case) -> CaseSites:
    """Build the sites deterministically from the case.

    Raises:
        ConfigError: The task cannot be loaded, or is incompatible with the partition or attack.
    """
    loaded = _load_tasks(case)
    if isinstance(loaded, Mapping):
        if case.partition:
            raise ConfigError(f"{case.task} already returns one task per site", hint="remove [partition]")
        sites = CaseSites(loaded, _count_site_labels(loaded))
    elif case.partition is None:
        raise ConfigError(f"{case.task} returns a single task", hint="add a [partition] table to split it among sites")
    else:
        sites = _partition_task(loaded, case.partition, case.attack, case.plan.seed)
    if case.stragglers:
        slow = add_stragglers(sites.tasks, case.plan, share=case.stragglers.share, dropped=case.stragglers.dropped)
        sites = replace(sites, tasks=slow)
    if case.attack is None or (case.attack.name == LABEL_FLIP and case.partition):
        return sites
    return replace(sites, tasks=_add_attackers(sites.tasks, case.attack, case.plan.seed))


def _load_tasks(case: Case) -> TorchTask | Mapping[str, Task]:
    make = load_attribute(case.task, Path())
    seed = {"seed": case.plan.seed} if "seed" in signature(make).parameters else {}
    parameters = seed | case.parameters
    require_parameters(case.task, make, parameters)
    loaded: TorchTask | Mapping[str, Task] = make(**parameters)
    return loaded


def _count_site_labels(tasks: Mapping[str, Task]) -> Holdings | None:
    if not all(hasattr(task, "train_data") for task in tasks.values()):
        return None
    from ..task_split import count_labels

    return count_labels(cast("Mapping[str, TorchTask]", tasks))


def _partition_task(task: TorchTask, partition: Partition, attack: Attack | None, seed: int) -> CaseSites:
    from ..task_split import SiteTransform, labels_of, split_task

    labels_N = labels_of(task)
    sites = name_sites(_partition_indices(labels_N, partition, np.random.default_rng(seed)))
    flipping = _choose_attackers(sites, attack) if attack and attack.name == LABEL_FLIP else []
    num_classes = len(np.unique(labels_N))
    transforms = {
        name: SiteTransform(
            variance=(partition.sigma or 0.0) * number / partition.sites,
            flipped=num_classes if name in flipping else 0,
            seed=seed + number,
        )
        for number, name in enumerate(sites, 1)
    }
    return CaseSites(split_task(task, sites, transforms), Holdings.of(labels_N, sites))


def _partition_indices(labels_N: npt.ArrayLike, settings: Partition, rng: np.random.Generator) -> list[Indices]:
    labels_N = np.asarray(labels_N)
    match settings.kind:
        case "shards":
            return shards(labels_N, settings.sites, rng, settings.per_site or 2)
        case "dirichlet":
            return dirichlet(labels_N, settings.sites, rng, settings.alpha or 1.0, settings.minimum)
        case "quantity":
            return quantities(len(labels_N), settings.sites, rng, settings.alpha or 1.0, settings.minimum)
        case _:
            return iid(len(labels_N), settings.sites, rng)


def _add_attackers(tasks: Mapping[str, Task], settings: Attack, seed: int) -> dict[str, Task]:
    """Return the tasks with those of the last sites made malicious."""
    if settings.name == LABEL_FLIP:
        raise ConfigError("the label-flip attack needs a single task with a [partition] table")
    attackers = _choose_attackers(tasks, settings)
    honest = {name: eavesdrop(task, name, seed) for name, task in tasks.items() if name not in attackers}
    malicious = {
        name: Malicious(
            tasks[name],
            attack(settings.name, **settings.parameters),
            colluders=list(honest.values()),
            num_attackers=len(attackers),
            index=index,
        )
        for index, name in enumerate(attackers)
    }
    return {**honest, **malicious}


def _choose_attackers(sites: Mapping[str, object], settings: Attack) -> list[str]:
    if settings.sites >= len(sites):
        raise ConfigError(f"{settings.sites} of {len(sites)} sites attack, but at least one must be honest")
    return list(sites)[-settings.sites :]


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
            hint="set [training] and privacy.clip_norm, and leave out privacy.tune",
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
