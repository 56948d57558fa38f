"""Launcher for measurements on several local torch.distributed ranks."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing

TIMEOUT = timedelta(seconds=120)


def run_on_ranks(work: Callable[..., Any], num_ranks: int, *arguments: Any) -> list[Any]:
    """Call ``work(*arguments)`` on each rank of a new gloo process group on loopback, and return the results."""
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(_rank, (num_ranks, folder, work, arguments), nprocs=num_ranks)
        return [torch.load(Path(folder) / f"{rank}.pt") for rank in range(num_ranks)]


def _rank(rank: int, num_ranks: int, folder: str, work: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    store = dist.FileStore(f"{folder}/store", num_ranks)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=num_ranks, timeout=TIMEOUT)
    try:
        torch.save(work(*arguments), Path(folder) / f"{rank}.pt")
    finally:
        dist.destroy_process_group()
