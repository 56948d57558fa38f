"""Device statistics: peak FLOP/s, memory and utilisation."""

from __future__ import annotations

import math
import re
import resource
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import torch

# Vendor figures for dense 16-bit matrix multiplication in FLOP/s, keyed by whole words of the device name.
PEAKS = {
    "B200": 2250e12,
    "GH200": 989e12,
    "H200": 989e12,
    "H100 PCIe": 756e12,
    "H100": 989e12,
    "A100": 312e12,
    "L40S": 362e12,
    "A10": 125e12,
    "L4": 121e12,
    "V100": 125e12,
    "T4": 65e12,
}
# Words that mark a variant or a partition with a lower peak than the table's.
UNRATED = {"NVL", "MIG"}


def peak_flops(device: torch.device) -> float | None:
    """Return the peak FLOP/s of a known GPU, or None for any other device."""
    if device.type != "cuda":
        return None
    words = set(re.split(r"[\s-]+", torch.cuda.get_device_name(device)))
    if words & UNRATED:
        return None
    return next((peak for model, peak in PEAKS.items() if words.issuperset(model.split())), None)


def memory_bytes(device: torch.device) -> float:
    """Return this process's peak memory use on its device."""
    if device.type == "cuda":
        return float(torch.cuda.max_memory_allocated(device))
    unit_bytes = 1.0 if sys.platform == "darwin" else 1024.0
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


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
            free = min(free, max(0, limit - used + int(statistics["inactive_file"])))
    return free


def gpu_share(device: torch.device) -> float:
    """Return the GPU utilisation from NVML (0 to 1), or -1 without a GPU, nvidia-ml-py or a driver."""
    if device.type != "cuda":
        return -1.0
    try:
        return float(torch.cuda.utilization(device)) / 100
    except Exception:  # noqa: BLE001  (NVML raises its own errors, for example on partitioned GPUs)
        return -1.0
