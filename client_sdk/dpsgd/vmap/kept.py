"""Tensors that the task's code keeps after a pass under ``vmap``, as a forward hook does in a dictionary."""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch import Tensor

from ..gradients.provenance import list_tensors

_functorch: Any = torch._C._functorch


class PassTensors:
    """Weak references to the tensors that one pass has given to the task's code."""

    def __init__(self) -> None:
        self._references: list[weakref.ref[Tensor]] = []

    def add(self, result: Any) -> Any:
        """Track the tensors in the result of an operation, and return it."""
        self._references += map(weakref.ref, list_tensors([result]))
        return result

    def unwrap_kept(self) -> None:
        """Turn each batched tensor that has outlived the pass into the ordinary tensor of its last example.

        It would otherwise be unusable, and a later pass would pair its rows with other examples.
        """
        with torch._C.DisableTorchFunction():
            for reference in self._references:
                tensor: Any = reference()
                if tensor is None or not _functorch.is_batchedtensor(tensor):
                    continue
                values = _functorch.get_unwrapped(tensor)
                if type(values) is Tensor and tensor._use_count() == 1:  # as torch.utils.swap_tensors requires
                    torch._C._swap_tensor_impl(tensor, values.detach().select(_functorch.maybe_get_bdim(tensor), -1))
