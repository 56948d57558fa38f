"""Choose a task's device from its own ``device`` and the site's ``devices``. Imports torch only to find a GPU."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypeAlias

from ....errors import ConfigError

if TYPE_CHECKING:
    import torch

Devices: TypeAlias = Literal["auto", "cpu"] | tuple[int, ...]


class SiteDevice(str):
    """A device that the task has left to the site. Code that reads ``task.device`` sees an ordinary device name."""

    __slots__ = ()


UNSET = SiteDevice("cpu")


def validate_devices(value: object) -> object:
    """Return the value of ``devices`` in ``site.toml``, or raise ``ValueError`` with the forms that it can take."""
    if value is None or value in ("auto", "cpu"):
        return value
    gpus = value if isinstance(value, list | tuple) else ()
    if gpus and all(type(gpu) is int and gpu >= 0 for gpu in gpus) and len(set(gpus)) == len(gpus):
        return value
    raise ValueError('expected "auto", "cpu", or a list of different GPU numbers from nvidia-smi, such as [0, 1]')


def is_left_to_site(device: str) -> bool:
    """Return whether a task with this ``device`` names none of its own."""
    return isinstance(device, SiteDevice) or device == "auto"


def resolve_auto(device: str) -> str:
    """Return a task's ``device``, with "auto" replaced by the GPU or, if PyTorch can use none, the CPU."""
    if device != "auto":
        return device
    import torch

    return SiteDevice("cuda" if torch.cuda.is_available() else "cpu")


def choose_device(device: str, devices: Devices | None, *, has_own_loop: bool = False) -> str:
    """Return the device on which a site with these ``devices`` runs a task.

    A custom loop moves its own batches, so it gets a GPU only if its ``device`` asks for one.

    Raises:
        ConfigError: PyTorch cannot use the GPUs that ``devices`` lists.
    """
    if device != "auto" and (has_own_loop or not isinstance(device, SiteDevice)):
        return device
    if devices is None:
        return resolve_auto(device)
    if isinstance(devices, str):
        return resolve_auto("auto") if devices == "auto" else UNSET
    import torch

    if (count := torch.cuda.device_count() if torch.cuda.is_available() else 0) != len(devices):
        raise ConfigError(
            f"site.toml lists the GPUs {list(devices)} in devices, but PyTorch finds {count}",
            hint="list GPUs that nvidia-smi shows, or set devices = \"auto\"; 'foedus site doctor' checks the driver",
        )
    return SiteDevice("cuda")


def parse_device(device: str, task: str) -> torch.device:
    """Return a task's ``device`` as a ``torch.device``. Raise ``ConfigError`` if this machine does not have it."""
    import torch

    try:
        parsed = torch.device(resolve_auto(device))
    except RuntimeError:
        raise ConfigError(f"task {task!r} asks for the unknown device {device!r}") from None
    if parsed.type not in {"cpu", "cuda"}:
        raise ConfigError(f"task {task!r} asks for the device {device!r}, expected auto, cpu or cuda")
    if parsed.type == "cuda" and not torch.cuda.is_available():
        raise ConfigError(
            f"task {task!r} asks for {device!r}, but this machine offers no CUDA device",
            hint="set device = \"auto\" in the task, or run 'foedus site doctor' if the machine has a GPU",
        )
    if parsed.type == "cuda" and parsed.index and parsed.index >= (count := torch.cuda.device_count()):
        raise ConfigError(
            f"task {task!r} asks for {device!r}, but the last GPU is cuda:{count - 1}",
            hint="GPUs count from 0 among those that CUDA_VISIBLE_DEVICES and the site's devices allow",
        )
    return parsed
