"""Device statistics: peak FLOP/s, memory and utilisation."""

from __future__ import annotations

import os
import resource

import torch

# Vendor figures for dense 16-bit matrix multiplication in FLOP/s, keyed by a substring of the device name.
PEAKS = {
    "B200": 2250e12,
    "H200": 989e12,
    "H100 PCIe": 756e12,
    "H100": 989e12,
    "A100": 312e12,
    "L40S": 362e12,
    "A10G": 125e12,
    "L4": 121e12,
    "V100": 125e12,
    "T4": 65e12,
}


def peak_flops(device: torch.device) -> float | None:
    """Return the peak FLOP/s of a known GPU, or None for any other device."""
    if device.type != "cuda":
        return None
    name = torch.cuda.get_device_name(device)
    return next((peak for part, peak in PEAKS.items() if part in name), None)


def memory_bytes(device: torch.device) -> float:
    """Return this process's peak memory use on its device."""
    if device.type == "cuda":
        return float(torch.cuda.max_memory_allocated(device))
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024.0


def free_bytes(device: torch.device) -> float:
    """Return the free GPU memory, or for a CPU the free host memory that all local ranks share."""
    if device.type == "cuda":
        return float(torch.cuda.mem_get_info(device)[0])
    return float(os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))


def gpu_share(device: torch.device) -> float:
    """Return the GPU utilisation from NVML (0 to 1), or -1 without a GPU, nvidia-ml-py or a driver."""
    if device.type != "cuda":
        return -1.0
    try:
        return float(torch.cuda.utilization(device)) / 100
    except Exception:  # noqa: BLE001  (NVML raises its own errors, for example on partitioned GPUs)
        return -1.0
