"""The environment variables that select a process's GPUs, and the kernels that PyTorch uses on them."""

from __future__ import annotations

import shutil
import sysconfig
from collections.abc import Mapping, MutableMapping, Sequence
from pathlib import Path

from ....errors import ConfigError
from .choice import Devices

VISIBLE = "CUDA_VISIBLE_DEVICES"


def read_visible(environment: Mapping[str, str]) -> list[str] | None:
    """Return the indices or UUIDs of the GPUs that an environment allows, or None if it allows all."""
    if VISIBLE not in environment:
        return None
    visible = []
    for name in map(str.strip, environment[VISIBLE].split(",")):
        if not (name.isdecimal() or name.startswith(("GPU-", "MIG-"))):  # CUDA ignores the rest, as after "-1"
            break
        visible.append(name)
    return visible


def select_gpus(environment: Mapping[str, str], indices: Sequence[int]) -> dict[str, str]:
    """Return the variable that leaves only these of the visible GPUs, in this order. Missing ones are skipped."""
    visible = read_visible(environment)
    names = map(str, indices) if visible is None else (visible[index] for index in indices if index < len(visible))
    return {VISIBLE: ",".join(names)}


def restrict_gpus(devices: Devices | None, environment: MutableMapping[str, str]) -> None:
    """Leave only the GPUs visible that ``devices`` lists, if any. A process that has used CUDA is not affected.

    Raises:
        ConfigError: The environment excludes one of them.
    """
    if not isinstance(devices, tuple):
        return
    names, visible = list(map(str, devices)), read_visible(environment)
    if visible is None:
        environment.setdefault("CUDA_DEVICE_ORDER", "PCI_BUS_ID")  # as in nvidia-smi; CUDA's default is fastest first
    elif excluded := [name for name in names if name not in visible]:
        raise ConfigError(
            f"site.toml lists GPU {excluded[0]} in devices, but {VISIBLE} is {environment[VISIBLE]!r}",
            hint=f'unset {VISIBLE}, or set devices = "auto" to use the GPUs that it allows',
        )
    environment[VISIBLE] = ",".join(names)


def avoid_missing_compiler(environment: MutableMapping[str, str]) -> None:
    """Make PyTorch use its built-in GPU kernels if Triton could not compile others. Call this before importing it."""
    has_compiler = "CC" in environment or shutil.which("gcc") or shutil.which("clang")
    if not has_compiler or not Path(sysconfig.get_path("include"), "Python.h").exists():
        environment.setdefault("TORCH_DISABLE_NATIVE_JIT", "1")
