"""Form the process group of the ranks that ``torchrun`` has started."""

from __future__ import annotations

import os
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import Store  # type: ignore[attr-defined]

from ....errors import ConfigError
from ...config.cluster import ParallelLayout
from .control import Launch, World

POLL_SECONDS = 0.05


def fit_layout(layout: ParallelLayout, num_ranks: int) -> ParallelLayout | None:
    """Return the layout with as many of its replicas as fit, if any.

    FSDP keeps at least two, because the unsharded weights may not fit one device.
    """
    dp = min(layout.dp, num_ranks // (layout.tp * layout.pp))
    return layout.model_copy(update={"dp": dp}) if dp >= (2 if layout.shard else 1) else None


def choose_rank(store: Store, *, has_files: bool) -> int:
    """Return this process's rank. ``torchrun`` orders the machines arbitrarily, but rank 0 needs the job's files."""
    rank = int(os.environ["RANK"])
    if has_files:
        store.compare_set("first", "", str(rank - int(os.environ["LOCAL_RANK"])))
    while not store.check(["first"]):
        time.sleep(POLL_SECONDS)
    return (rank - int(store.get("first"))) % int(os.environ["WORLD_SIZE"])


def join_world(store: Store, launch: Launch, rank: int) -> World | None:
    """Initialise the default process group. Return None if the layout has no place for this rank.

    Raises:
        ConfigError: If the layout does not fit, although all machines are present.
    """
    available, local_rank = int(os.environ["WORLD_SIZE"]), int(os.environ["LOCAL_RANK"])
    layout = fit_layout(launch.layout, available)
    if layout is None and int(os.environ["GROUP_WORLD_SIZE"]) == launch.machines:
        raise ConfigError(
            f"the layout of task {launch.task!r} does not fit the {available} processes of the site's machines",
            hint="add machines, raise cluster.processes_per_machine, or choose a smaller layout",
        )
    if layout is None or rank >= layout.num_ranks:
        return None
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(layout.num_ranks))
    cuda = torch.cuda.is_available()
    if cuda and local_rank < torch.cuda.device_count():  # a CPU task may have more ranks than GPUs
        torch.cuda.set_device(local_rank)
    store.add("ready", 1)
    while store.add("ready", 0) < layout.num_ranks:  # a slow start must not count towards the timeout
        time.sleep(POLL_SECONDS)
    timeout = timedelta(seconds=launch.collective_timeout_seconds)
    backend = "cpu:gloo,cuda:nccl" if cuda else "gloo"
    dist.init_process_group(backend, store=store, rank=rank, world_size=layout.num_ranks, timeout=timeout)
    local_ranks = [0] * layout.num_ranks
    dist.all_gather_object(local_ranks, local_rank)
    return World(layout=layout, machines=local_ranks.count(0), local_ranks=max(local_ranks) + 1)
