"""What a cluster's scheduler says in the environment of the processes it starts. Pure.

Slurm, Kubernetes and Ray place machines, queue and preempt; a site reads from them which machine it is on, how many
there are, and where the first one is.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ....errors import ConfigError
from ...cluster_settings import ClusterSettings

PORT = 29400  # torchrun's
SLURM_PORTS = 20_000, 10_000  # the first, and how many: two jobs on one machine should not meet
_HOSTS = re.compile(r"([^,\[\]]+)(?:\[([^\]]*)\])?([^,\[\]]*)")


@dataclass(frozen=True, slots=True)
class Allocation:
    """The machines that a scheduler has given to this site.

    Attributes:
        index: which of them this one is; the client runs on 0.
        machines: how many there are.
        address: ``host:port`` of the client's store.
        processes: how many ranks fit on each; None if the scheduler does not say.
    """

    index: int
    machines: int
    address: str
    processes: int | None


def detect_allocation(environment: Mapping[str, str]) -> Allocation | None:
    """What the environment says, or None outside a scheduler.

    Slurm: the step's variables (``SLURM_NODEID`` is there under ``srun``). Kubernetes: torchrun's ``PET_…`` as a
    TrainJob sets them, or a JobSet's ``JOB_COMPLETION_INDEX`` beside ``NNODES`` and ``MASTER_ADDR`` from its template.
    Ray: ``NODE_RANK``, ``NNODES`` and ``MASTER_ADDR``, as Ray Train and its scripts set them.

    Raises:
        ConfigError: a number is none, or a variable is missing beside others.
    """
    if "SLURM_NODEID" in environment:
        return _slurm(environment)
    for index, count, address, port, processes in (
        ("PET_NODE_RANK", "PET_NNODES", "PET_MASTER_ADDR", "PET_MASTER_PORT", "PET_NPROC_PER_NODE"),
        ("JOB_COMPLETION_INDEX", "NNODES", "MASTER_ADDR", "MASTER_PORT", "NPROC_PER_NODE"),
        ("NODE_RANK", "NNODES", "MASTER_ADDR", "MASTER_PORT", "LOCAL_WORLD_SIZE"),
    ):
        if index in environment and address in environment:
            host, number = environment[address], _number(environment, port, PORT)
            return Allocation(
                _number(environment, index),
                _number(environment, count),
                f"{host}:{number}",
                _number(environment, processes) if environment.get(processes, "").isdecimal() else None,
            )
    return None


def apply_allocation(settings: ClusterSettings, found: Allocation | None) -> ClusterSettings:
    """The settings with what the scheduler says in the place of what ``site.toml`` leaves open."""
    if found is None or found.machines == 1:
        return settings
    offered = {
        "machines": found.machines,
        "address": found.address,
        "processes_per_machine": found.processes,
    }
    return settings.model_copy(
        update={name: value for name, value in offered.items() if value and name not in settings.model_fields_set}
    )


def parse_first_host(nodes: str) -> str:
    """The first of Slurm's compressed list of hosts: ``gpu[03-07,11],login1`` begins with ``gpu03``.

    Raises:
        ConfigError: it is no such list.
    """
    match = _HOSTS.match(nodes)
    if match is None:
        raise ConfigError(f"SLURM_JOB_NODELIST is {nodes!r}, expected a list of hosts")
    prefix, numbers, suffix = match.groups()
    return prefix + re.split("[-,]", numbers or "")[0] + suffix


def _slurm(environment: Mapping[str, str]) -> Allocation:
    nodes = environment.get("SLURM_STEP_NODELIST") or environment.get("SLURM_JOB_NODELIST", "")
    first, count = SLURM_PORTS
    port = first + _number(environment, "SLURM_JOB_ID") % count
    gpus = environment.get("SLURM_GPUS_ON_NODE", "")
    return Allocation(
        _number(environment, "SLURM_NODEID"),
        _number(environment, "SLURM_NNODES"),
        f"{parse_first_host(nodes)}:{port}",
        int(gpus) if gpus.isdecimal() and int(gpus) else None,
    )


def _number(environment: Mapping[str, str], name: str, default: int | None = None) -> int:
    text = environment.get(name)
    if text is None and default is not None:
        return default
    if text is None or not text.isdecimal():
        raise ConfigError(f"the scheduler's variable {name} is {text!r}, expected a number")
    return int(text)
