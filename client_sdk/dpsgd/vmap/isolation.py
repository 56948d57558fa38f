"""Run a check on synthetic tensors in the middle of a pass, so that neither affects the other."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import torch

_Result = TypeVar("_Result")


def run_isolated(check: Callable[[], _Result], devices: Iterable[torch.device]) -> _Result:
    """Call ``check`` in a new thread and wait for it. Restore the random generators of the CPU and the devices.

    The thread has none of the caller's transforms, modes, autocast settings or hooks for saved tensors.
    """
    gpus = list({device for device in devices if device.type == "cuda"})

    def run() -> _Result:
        with torch.random.fork_rng(gpus), warnings.catch_warnings(action="ignore"):
            return check()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()
