"""Choose the passes that need the bounds check."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from ..gradients.bounds_check import BoundsCheck
from ..gradients.bounds_check import OutOfRange as OutOfRange
from ..tracing.recording import get_recorder

_SAFE_DEVICES = ("cpu", "meta")


def check_indices(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context for a forward pass, which raises at its end if a CPU would have rejected a value.

    Run the backward pass afterwards, because autograd saves the original values. The context does nothing in a trace,
    whose graph has conditions for the same values.
    """
    if device.type in _SAFE_DEVICES or get_recorder() is not None:
        return nullcontext()
    return BoundsCheck()
