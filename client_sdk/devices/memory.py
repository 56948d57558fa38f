"""The free memory of a device."""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path

import psutil
import torch


def free_bytes(device: torch.device) -> float:
    """Return the free GPU memory, or for a CPU the available host memory that all local ranks share."""
    if device.type == "cuda":
        return float(torch.cuda.mem_get_info(device)[0])
    available = psutil.virtual_memory().available  # includes the page cache that the kernel can reclaim
    return float(min(available, cgroup_free_bytes()))


def cgroup_free_bytes(root: Path = Path("/")) -> float:
    """Return the memory left under this process's cgroup v2 limits, as in a container or a Slurm job, or infinity."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return math.inf
    own = Path(next((line.removeprefix("0::/") for line in lines if line.startswith("0::/")), ""))
    free = math.inf
    for group in (own, *own.parents):
        folder = root / "sys/fs/cgroup" / group
        with suppress(OSError, ValueError, KeyError):  # a group without a limit has no such file, or "max" in it
            limit, used = (int((folder / name).read_text()) for name in ("memory.max", "memory.current"))
            statistics = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
            page_cache = int(statistics["inactive_file"]) + int(statistics["active_file"])
            free = min(free, max(0, limit - used + page_cache))
    return free
