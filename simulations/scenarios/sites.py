"""The sites of a case: what each of them trains, on which examples, and who lies."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np
import numpy.typing as npt

from ...client_sdk.task import Task
from ...client_sdk.task_source import load_attribute
from ...core.name_lookup import require_parameters
from ...errors import ConfigError
from ..attacks import Malicious, attack
from ..attacks.eavesdropping import eavesdrop
from ..partitions import Holdings, dirichlet, iid, quantities, shards
from ..partitions.partitioners import Indices, name_sites
from .settings import Attack, Case, Partition
from .stragglers import add_stragglers

if TYPE_CHECKING:
    from ...client_sdk.tasks.torch_task import TorchTask

LABEL_FLIP = "label-flip"


@dataclass(frozen=True, slots=True, eq=False)
class CaseSites:
    """What every site trains, by its name, and who holds what, where examples have labels."""

    tasks: Mapping[str, Task]
    holdings: Holdings | None = None


def build_sites(case: Case) -> CaseSites:
    """Make the sites; a function of the case alone.

    Raises:
        ConfigError: the task cannot be had, or does not go with partition or attack.
    """
    made = _made(case)
    if isinstance(made, Mapping):
        if case.partition:
            raise ConfigError(f"{case.task} gives every site its task", hint="leave out [partition]")
        sites = CaseSites(made, _held(made))
    elif case.partition is None:
        raise ConfigError(f"{case.task} gives one task", hint="say in [partition] how its examples are shared")
    else:
        sites = _shared(made, case.partition, case.attack, case.plan.seed)
    if case.stragglers:
        slow = add_stragglers(sites.tasks, case.plan, share=case.stragglers.share, dropped=case.stragglers.dropped)
        sites = replace(sites, tasks=slow)
    if case.attack is None or (case.attack.name == LABEL_FLIP and case.partition):
        return sites
    return replace(sites, tasks=_attacked(sites.tasks, case.attack, case.plan.seed))


def _made(case: Case) -> TorchTask | Mapping[str, Task]:
    make = load_attribute(case.task, Path())
    seed = {"seed": case.plan.seed} if "seed" in signature(make).parameters else {}
    parameters = seed | case.parameters
    require_parameters(case.task, make, parameters)
    made: TorchTask | Mapping[str, Task] = make(**parameters)
    return made


def _held(tasks: Mapping[str, Task]) -> Holdings | None:
    if not all(hasattr(task, "train_data") for task in tasks.values()):
        return None
    from ..parts import count_labels

    return count_labels(cast("Mapping[str, TorchTask]", tasks))


def _shared(task: TorchTask, partition: Partition, attack: Attack | None, seed: int) -> CaseSites:
    from ..parts import SiteTransform, labels_of, split_task

    labels_N = labels_of(task)
    sites = name_sites(_partitioned(labels_N, partition, np.random.default_rng(seed)))
    flipping = _liars(sites, attack) if attack and attack.name == LABEL_FLIP else []
    num_classes = len(np.unique(labels_N))
    views = {
        name: SiteTransform(
            variance=(partition.sigma or 0.0) * number / partition.sites,
            flipped=num_classes if name in flipping else 0,
            seed=seed + number,
        )
        for number, name in enumerate(sites, 1)
    }
    return CaseSites(split_task(task, sites, views), Holdings.of(labels_N, sites))


def _partitioned(labels_N: npt.ArrayLike, how: Partition, rng: np.random.Generator) -> list[Indices]:
    labels_N = np.asarray(labels_N)
    match how.kind:
        case "shards":
            return shards(labels_N, how.sites, rng, how.per_site or 2)
        case "dirichlet":
            return dirichlet(labels_N, how.sites, rng, how.alpha or 1.0, how.minimum)
        case "quantity":
            return quantities(len(labels_N), how.sites, rng, how.alpha or 1.0, how.minimum)
        case _:
            return iid(len(labels_N), how.sites, rng)


def _attacked(tasks: Mapping[str, Task], how: Attack, seed: int) -> dict[str, Task]:
    """The tasks, those of the last sites malicious."""
    if how.name == LABEL_FLIP:
        raise ConfigError("only the labels of examples that a partition shares can be flipped")
    liars = _liars(tasks, how)
    honest = {name: eavesdrop(task, name, seed) for name, task in tasks.items() if name not in liars}
    lying = {
        name: Malicious(
            tasks[name],
            attack(how.name, **how.parameters),
            colluders=list(honest.values()),
            num_attackers=len(liars),
            index=index,
        )
        for index, name in enumerate(liars)
    }
    return {**honest, **lying}


def _liars(sites: Mapping[str, object], how: Attack) -> list[str]:
    if how.sites >= len(sites):
        raise ConfigError(f"{how.sites} of {len(sites)} sites attack, and none is left that is honest")
    return list(sites)[-how.sites :]
