"""Refuse, when a site starts, the tasks that could not use the machines that ``cluster.sbatch`` requests."""

from __future__ import annotations

import shutil
from typing import Literal

from ...client_sdk.config.cluster import ClusterSettings, ParallelLayout
from ...client_sdk.config.devices.choice import parse_device
from ...client_sdk.tasks.torch_task import TorchTask
from ...errors import ConfigError


def validate_slurm_task(task: TorchTask, layout: ParallelLayout | Literal["auto"], settings: ClusterSettings) -> None:
    """Raise ``ConfigError`` if the task cannot train in a Slurm job that this machine submits."""
    if settings.sbatch is None:
        return
    if task.train_function is not None:
        raise ConfigError(
            f"task {task.name!r} has a train_function, which would run on this machine and not in a Slurm job",
            hint="remove train_function, or remove cluster.sbatch and run the whole site in a Slurm job",
        )
    parse_device(task.device, task.name)  # the site's worker loads the task too
    validate_slurm_layout(task.name, layout, settings)
    for program in ("sbatch", "squeue", "scancel"):
        if shutil.which(program) is None:
            raise ConfigError(
                f"cluster.sbatch is set, but {program} is not on the PATH",
                hint="run the site on a machine that can submit Slurm jobs",
            )


def validate_slurm_layout(task: str, layout: ParallelLayout | Literal["auto"], settings: ClusterSettings) -> None:
    """Raise ``ConfigError`` unless the requested nodes are known to have room for the layout."""
    processes = settings.processes_per_machine
    if layout == "auto":
        if processes is None:
            raise ConfigError(
                f"the layout of task {task!r} cannot be chosen, because this machine cannot count the nodes' GPUs",
                hint="set cluster.processes_per_machine to the number of GPUs that cluster.sbatch requests per node",
            )
        return
    if processes is None:
        return
    if processes * settings.machines < layout.num_ranks:
        raise ConfigError(
            f"task {task!r} has {layout.num_ranks} ranks, but its Slurm job fits {processes * settings.machines}",
            hint="raise cluster.machines or cluster.processes_per_machine, or use a smaller layout",
        )
