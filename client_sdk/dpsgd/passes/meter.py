"""Measure the memory and the work of a pass from its operators, so that the result is the same in every run."""

from __future__ import annotations

import weakref
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry

# Rough costs in nanoseconds on a CPU. Only their ratios matter.
_PER_OPERATOR, _PER_VALUE, _PER_FLOP, _PER_WEIGHT = 20_000, 1.5, 0.02, 0.5
_PER_GRAPH_OPERATOR = {"cpu": 4000, "cuda": 1000}  # a CUDA graph runs no Python
_GPU_SPEED, _GPU_PRODUCTS, _TENSOR_CORES = 200, 800, 10_000


class MemoryMeter(TorchDispatchMode):
    """Tracks the bytes of the tensors that operations allocate on a device. Other threads do not count."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._device = device
        self.live_bytes = 0
        self.peak_bytes = 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # clippers run eagerly anyway, and importing Dynamo takes a second

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(kind.__torch_dispatch__ is not Tensor.__torch_dispatch__ for kind in types):
            return NotImplemented  # a DTensor comes back as operations on its local shard
        result = func(*args, **(kwargs or {}))
        for storage in self._find_storages(result) - self._find_storages((args, kwargs)):
            self._add(storage.nbytes())
            weakref.finalize(storage, self._add, -storage.nbytes())
        self._count(func, args, kwargs or {}, result)
        return result

    def _count(self, func: Any, args: Any, kwargs: Any, result: Any) -> None:
        """Note a finished operation."""

    def _add(self, num_bytes: int) -> None:
        self.live_bytes += num_bytes
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)

    def _find_storages(self, values: Any) -> set[torch.UntypedStorage]:
        tensors = (leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor) and leaf.layout == torch.strided)
        storages = (tensor.untyped_storage() for tensor in tensors)
        return {storage for storage in storages if storage.device.type == self._device.type}


class CostMeter(MemoryMeter):  # type: ignore[no-untyped-call]
    """Also estimates the time of a pass, in nanoseconds.

    Attributes:
        calls: The time to call the operators.
        weights: The time to read the weights, which does not grow with the number of examples either.
        work: The time for all other values.
    """

    def __init__(self, device: torch.device, *, is_graph: bool) -> None:
        super().__init__(device)
        self.calls = self.weights = self.work = 0.0
        self._per_operator = _PER_GRAPH_OPERATOR.get(device.type, _PER_OPERATOR) if is_graph else _PER_OPERATOR

    def _count(self, func: Any, args: Any, kwargs: Any, result: Any) -> None:
        self.calls += self._per_operator
        if func.is_view:
            return
        speed = 1 if self._device.type == "cpu" else _GPU_SPEED
        self.work += _PER_VALUE / speed * sum(leaf.numel() for leaf in tree_leaves(result) if isinstance(leaf, Tensor))
        if "_linear_pointwise" in func.__name__:
            self.work += _PER_FLOP * len(args[0]) * args[1].numel()
        elif (count_flops := flop_registry.get(func.overloadpacket)) is not None:
            if speed > 1:
                speed = _TENSOR_CORES if args[0].itemsize == 2 else _GPU_PRODUCTS
            with suppress(Exception):  # some versions of PyTorch reject attention with grouped queries
                self.work += _PER_FLOP / speed * count_flops(*args, **kwargs, out_val=result)

    def add_weights(self, model: nn.Module, *, trains: bool, is_cached: bool) -> None:
        """Count a pass's reads of the weights and, in training, the sums that it writes."""
        speed = 1 if self._device.type == "cpu" else _GPU_SPEED
        trained, frozen = 12 if trains else 1, 0 if is_cached else 1
        counts = (one.numel() * (trained if one.requires_grad else frozen) for one in model.parameters())
        self.weights += _PER_WEIGHT / speed * sum(counts)
