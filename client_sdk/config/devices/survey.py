"""Find the machine's GPUs, and explain why PyTorch cannot use them."""

from __future__ import annotations

import os
import shutil
import subprocess
from dataclasses import dataclass

from .visibility import read_visible

QUERY_SECONDS = 10.0
# The oldest Linux driver for each major version of CUDA, under its minor version compatibility.
MIN_DRIVERS = {11: 450, 12: 525, 13: 580}
_OR_CPU = 'or set devices = "cpu" in site.toml'


@dataclass(frozen=True, slots=True)
class Survey:
    """The GPUs that this process may use.

    Attributes:
        num_gpus: Their number, whether or not PyTorch can use them.
        driver: The version of the NVIDIA driver, or "" if it is unknown.
        failure: The error of ``nvidia-smi``, if it is installed but fails.
        cuda: The CUDA version of PyTorch, or None for a CPU build.
        is_usable: Whether PyTorch can initialise them.
    """

    num_gpus: int
    driver: str
    failure: str
    cuda: str | None
    is_usable: bool


@dataclass(frozen=True, slots=True)
class Advice:
    """A remark about a task's device. ``level`` is "info", "warning", or "error" for a faulty installation."""

    level: str
    text: str
    hint: str


def is_cuda_available() -> bool:
    """Return whether PyTorch can use a GPU, without the delay of ``nvidia-smi``."""
    import torch

    return torch.cuda.is_available()


def survey_gpus() -> Survey:
    """Ask PyTorch and ``nvidia-smi``, which also knows the GPUs that a CPU build of PyTorch does not see."""
    import torch

    visible = read_visible(os.environ)
    drivers, failure = ([], "") if visible == [] else _query_drivers()
    installed = len(drivers) if visible is None else min(len(drivers), len(visible))
    count = torch.cuda.device_count() or installed
    is_usable = count > 0 and torch.cuda.is_available()
    return Survey(count, next(iter(drivers), ""), failure, torch.version.cuda, is_usable)


def find_obstacle(survey: Survey) -> Advice | None:
    """Return the reason why PyTorch cannot use a GPU of this machine, if there is one."""
    if survey.is_usable:
        return None
    if not survey.num_gpus:
        text = f"the NVIDIA driver does not work: {survey.failure}"
        return Advice("warning", text, f"reboot after a driver update, {_OR_CPU}") if survey.failure else None
    if survey.cuda is None:
        text = "this machine has a GPU, but its PyTorch was built without CUDA"
        return Advice("warning", text, f"install a CUDA build of torch, {_OR_CPU}")
    needed, major = MIN_DRIVERS.get(int(survey.cuda.partition(".")[0]), 0), survey.driver.partition(".")[0]
    if major.isdecimal() and int(major) < needed:
        supported = [cuda for cuda, oldest in MIN_DRIVERS.items() if oldest <= int(major)]
        other = f"install a torch build for CUDA {max(supported)}, " if supported else ""
        text = f"the NVIDIA driver {survey.driver} is too old for this PyTorch, which uses CUDA {survey.cuda}"
        return Advice("error", text, f"upgrade the driver to {needed} or newer, {other}{_OR_CPU}")
    text = f"this machine has a GPU, but PyTorch cannot initialise CUDA {survey.cuda}"
    return Advice("error", text, f"python -c 'import torch; torch.cuda.init()' shows the cause; fix it, {_OR_CPU}")


def _query_drivers() -> tuple[list[str], str]:
    """Return the driver version once for each GPU, and the error of ``nvidia-smi`` if it fails."""
    if (program := shutil.which("nvidia-smi")) is None:
        return [], ""
    command = [program, "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=QUERY_SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return [], f"nvidia-smi failed with {type(error).__name__}"
    if done.returncode == 0:
        return done.stdout.split(), ""
    message = (done.stdout or done.stderr).strip().partition("\n")[0]
    return [], "" if message.startswith("No devices") else message
