"""Disable reduced-precision matrix products while gradients are clipped."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch

_LOCK = threading.RLock()  # the settings are global to the process


@contextmanager
def full_precision(device: torch.device) -> Iterator[None]:
    """Turn off autocast and TF32 or bfloat16 matrix products, and restore the settings afterwards.

    If a norm and the clipped sum round their operands differently, the norm no longer bounds the sum. Clipping calls
    no convolution kernels, so their settings do not matter.
    """
    matmuls: list[Any] = [torch.backends.cuda.matmul, getattr(torch.backends.mkldnn, "matmul", None)]
    with _LOCK, ExitStack() as stack, torch.autocast(device.type, enabled=False):
        backends = [backend for backend in matmuls if hasattr(backend, "fp32_precision")]  # PyTorch 2.9 and later
        for backend in backends:
            stack.callback(_restore, backend, backend.fp32_precision)
        with suppress(RuntimeError):  # the older getter raises if the newer API has been used
            if (precision := torch.get_float32_matmul_precision()) != "highest":
                stack.callback(torch.set_float32_matmul_precision, precision)
                torch.set_float32_matmul_precision("highest")
        for backend in backends:
            backend.fp32_precision = "ieee"
        yield


def _restore(backend: Any, precision: str) -> None:
    backend.fp32_precision = "none"  # keep inheriting from the parent setting if that gives the same value
    if backend.fp32_precision != precision:
        backend.fp32_precision = precision
