"""Recognise torch tasks without importing torch, which other tasks do not need."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..tasks.torch_task import TorchTask


def find_torch_task(task: object) -> TorchTask | None:
    """Return the task if it is a ``TorchTask``, or the one that a cluster task wraps."""
    if "torch" not in sys.modules:
        return None
    from ..tasks.torch_task import TorchTask

    return next((one for one in (task, getattr(task, "task", None)) if isinstance(one, TorchTask)), None)
