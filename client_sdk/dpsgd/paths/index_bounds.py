"""Choose the passes that need the bounds check."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from ..gradients.bounds_check import BoundsCheck
from ..gradients.bounds_check import OutOfRange as OutOfRange
from ..vmap.group import get_mapping_group

_SAFE_DEVICES = ("cpu", "meta")


def check_indices(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context for a forward pass, which raises at its end if a CPU would have rejected a value.

    Run the backward pass afterwards, because autograd saves the original values. The context does nothing under a
    group's ``vmap``, where no other mode may see the examples. Open it around ``ExampleGroup.map`` instead.
    """
    if device.type in _SAFE_DEVICES or get_mapping_group() is not None:
        return nullcontext()
    return BoundsCheck()
