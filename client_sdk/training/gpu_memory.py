"""Return cached GPU memory after a call into task code, without importing torch."""

from __future__ import annotations

import gc
import sys
from contextlib import suppress

from .generators import GENERATOR_LOCK


def release_gpu_memory() -> None:
    """Free the GPU memory of tensors that are no longer used, so that an idle site does not hold its peak."""
    if (cuda := sys.modules.get("torch.cuda")) is not None and cuda.is_initialized():
        with GENERATOR_LOCK, suppress(RuntimeError):  # a step in another thread may be capturing a CUDA graph
            gc.collect()  # hooks and optimizers keep a model alive in reference cycles
            cuda.empty_cache()
