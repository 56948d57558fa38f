"""From the words in ``site.toml`` to a task, and to the digest of the code behind it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ..errors import ConfigError
from .cluster_settings import ClusterSettings
from .config import TaskEntry
from .task import Task
from .task_source import code_sha256, load_task

NO_CLUSTER = ClusterSettings()


@dataclass(frozen=True, slots=True)
class InstalledTask:
    """A task that is ready at this site, and the SHA-256 of its code."""

    task: Task
    code_sha256: str


def load_tasks(
    entries: Mapping[str, TaskEntry], base_folder: Path, cluster: ClusterSettings = NO_CLUSTER
) -> dict[str, InstalledTask]:
    """The tasks of ``site.toml`` by name; one with a layout trains as ``cluster`` says.

    Raises:
        ConfigError: as ``load_task``, or a task calls itself by another name than the file does, or has a layout
            and cannot have one.
    """
    found: dict[str, InstalledTask] = {}
    for name, entry in entries.items():
        task = load_task(entry.entry, entry.parameters, base_folder)
        if task.name != name:
            raise ConfigError(
                f"the task {entry.entry} calls itself {task.name!r}, but is configured as {name!r}",
                hint=f"rename the table to [tasks.{task.name}]",
            )
        code = code_sha256(entry.entry, base_folder)
        if entry.layout is not None:
            from .cluster.task import make_cluster_task

            task = make_cluster_task(task, entry, code, base_folder, cluster)
        found[name] = InstalledTask(task, code)
    return found
