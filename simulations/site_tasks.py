"""Each site's task, from the arguments ``task`` and ``sites`` of ``simulate`` and ``local_federation``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np

from ..client_sdk.config.devices.mismatch import MISMATCH, MISMATCH_FIX, is_device_mismatch
from ..client_sdk.task import Task
from ..client_sdk.tasks.placement import find_torch_task, place_task, release_device, set_device
from ..errors import ConfigError
from .partitions.partitioners import Indices, name_sites


def assign_tasks(
    task: Task | Mapping[str, Task], sites: int | Sequence[Indices] | Mapping[str, Indices] | None, seed: int
) -> Mapping[str, Task]:
    """Return each site's task by name, for the arguments ``task`` and ``sites`` of ``simulate``."""
    require_sites(task, sites)
    tasks = task if isinstance(task, Mapping) else _partition_task(task, sites, seed)
    require_sites(tasks, None)
    return tasks


@contextmanager
def use_gpu(tasks: Iterable[Task]) -> Iterator[None]:
    """Place the tasks as a site with ``devices = "auto"`` does. Afterwards, restore their devices and free the GPU."""
    sites = list(tasks)
    with ExitStack() as stack:
        # The sites' parts of a task evaluate through the whole, whose functions may also read its ``device``.
        for task in filter(None, map(find_torch_task, [*sites, *(getattr(one, "evaluator", None) for one in sites)])):
            stack.callback(set_device, task, task.device)
            stack.callback(release_device, task)
            place_task(task, "auto")
        try:
            yield
        except (RuntimeError, TypeError) as error:
            if is_device_mismatch(error):
                error.add_note(f"{MISMATCH}: {MISMATCH_FIX}")
            raise


def require_sites(task: Task | Mapping[str, Task], sites: object) -> None:
    """Raise ConfigError if ``task`` is a mapping that is empty, or that comes together with ``sites``."""
    if isinstance(task, Mapping) and sites is not None:
        raise ConfigError("task is already a mapping of per-site tasks: omit the sites argument")
    if isinstance(task, Mapping) and not task:
        raise ConfigError("there are no sites to simulate, expected 1 or more")


def _partition_task(
    task: Any, sites: int | Sequence[Indices] | Mapping[str, Indices] | None, seed: int
) -> Mapping[str, Task]:
    if isinstance(sites, int) and hasattr(task, "partition"):  # a Flower client loads its own partition
        return dict(zip(name_sites([np.empty(0, np.int64)] * sites), task.partition(sites), strict=True))
    if sites is None or not hasattr(task, "train_data"):
        raise ConfigError(
            f"task {task.name!r} cannot be split among sites",
            hint="pass a TorchTask together with sites=N, or a mapping from site names to tasks",
        )
    from .task_split import deal_examples, split_task

    if isinstance(sites, int):
        sites = deal_examples(task, sites, np.random.default_rng(seed))
    return split_task(task, sites if isinstance(sites, Mapping) else name_sites(sites))
