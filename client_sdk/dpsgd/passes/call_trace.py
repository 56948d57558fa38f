"""Describe what a task's Python code does in a pass, without the values of its tensors."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ...training.batch_types import batch_leaves
from ...training.trainer import Loss
from ..vmap.group import is_dense

_EXACT = (str, bytes, torch.dtype, torch.device, torch.layout, torch.memory_format, range, type(None), type(...))


class CallTrace(TorchFunctionMode):
    """The calls of a loss, with their arguments and results. Passes with equal ``calls`` compute the same function.

    Attributes:
        calls: A tensor appears as its number. A value of an unknown type equals nothing.
        outer: The tensors that come from neither the batch nor a call, such as weights, in the order of their use.
    """

    def __init__(self, names: dict[int, str]) -> None:
        super().__init__()
        self.calls: list[Hashable] = []
        self.outer: list[Tensor] = []
        self._names = names
        self._numbers: dict[int, int] = {}
        self._tensors: list[Tensor] = []  # keeps their IDs in use
        self._storages: dict[int, int] = {}

    def wrap(self, loss: Loss) -> Loss:
        """Return a loss whose calls are traced."""

        def traced(model: Any, batch: Any) -> Tensor:
            with torch._C.DisableTorchFunction():
                self.calls.append(self._describe(batch_leaves(batch), is_result=True))
            with self:
                result = loss(model, batch)
            with torch._C.DisableTorchFunction():
                self.calls.append(self._describe(result))
            return result

        return traced

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        with torch._C.DisableTorchFunction():
            named = self._describe(list(kwargs.items())) if kwargs else None
            self.calls.append((func, self._describe(args), named, self._describe(result, is_result=True)))
        return result

    def _describe(self, value: Any, *, is_result: bool = False) -> Hashable:
        kind = type(value)
        if kind is int or kind is bool:
            return kind, value
        if isinstance(value, Tensor):
            number = self._numbers.get(id(value))
            return self._add(value, is_result=is_result) if number is None else number
        if isinstance(value, (tuple, list)):
            return kind, *[self._describe(one, is_result=is_result) for one in value]
        if isinstance(value, _EXACT):
            return kind, value
        if isinstance(value, (float, np.generic)):
            return kind, repr(value)
        if kind is slice:
            return kind, self._describe((value.start, value.stop, value.step))
        return object()

    def _add(self, tensor: Tensor, *, is_result: bool) -> Hashable:
        self._numbers[id(tensor)] = len(self._tensors)
        self._tensors.append(tensor)
        if is_result:
            return tensor.shape, tensor.dtype, tensor.requires_grad
        if not is_dense(tensor.data) or tensor._backward_hooks or tensor.grad_fn is not None:
            return object()
        self.outer.append(tensor)
        storage = self._storages.setdefault(tensor.untyped_storage()._cdata, len(self.outer))
        layout = tensor.shape, tensor.stride(), tensor.storage_offset(), storage
        return self._names.get(id(tensor)), tensor.dtype, tensor.device, tensor.requires_grad, layout
