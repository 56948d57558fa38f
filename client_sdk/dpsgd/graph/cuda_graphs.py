"""Capture a pass as a CUDA graph, so that the GPU does not wait for Python between its kernels."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import torch
from torch import Tensor

from ....core.logs import log_event
from ...training.batch_types import batch_leaves
from ..gradients.provenance import list_tensors
from ..loading.failures import release_frames

log = logging.getLogger(__name__)

T = TypeVar("T")

_TOLERANCE = 1e-3  # for atomic additions
_PATIENCE = 1  # ordinary runs before a capture, which let cuBLAS and cuDNN prepare their kernels


@dataclass(slots=True)
class _Capture:
    state: Hashable
    num_runs: int = 0
    graph: Any = None
    inputs: Sequence[Tensor] = ()
    result: Any = None
    num_bytes: int = 0


@dataclass(slots=True)
class CudaGraphs:
    """The captured passes of one model. They share their memory, so each result is valid only until the next call.

    Attributes:
        max_bytes: No more passes are captured once their inputs and results take this much.
    """

    max_bytes: float
    _captures: dict[Hashable, _Capture] = field(default_factory=dict)
    _stream: Any = None  # captures share memory only if they share a stream
    _has_failed: bool = False

    def run(self, key: Hashable, state: Hashable, function: Callable[[list[Tensor]], T], inputs: list[Tensor]) -> T:
        """Return ``function(inputs)``, which must not wait for the device.

        ``key`` identifies the function, and ``state`` all else that it reads, such as the addresses of the weights.
        """
        capture = self._captures.get(key)
        if capture is None or capture.state != state:
            capture = self._captures[key] = _Capture(state)
        capture.num_runs += 1
        has_room = sum(one.num_bytes for one in self._captures.values()) < self.max_bytes
        if capture.graph is not None and capture.num_runs > _PATIENCE + 2:
            replayed: T = _replay(capture, inputs)
            return replayed
        try:
            if capture.graph is not None:  # its first replay has other inputs than the capture had
                found, expected = _replay(capture, inputs), function([tensor.clone() for tensor in inputs])
                if not _is_close(found, expected):
                    raise RuntimeError("a replay has not given the results of an ordinary pass")
                return expected
            if capture.num_runs == _PATIENCE + 1 and has_room and not self._has_failed:
                self._capture(capture, function, inputs)
        except Exception as error:  # noqa: BLE001  (the ordinary pass gives the same result)
            release_frames(error)
            self._has_failed, capture.graph, capture.result = True, None, None
            self.clear()
            log_event(log, "dp_sgd_cuda_graph_failed", logging.INFO, error)
        return function(inputs)

    def clear(self) -> None:
        """Free the memory of all captured passes."""
        self._captures.clear()

    def _capture(self, capture: _Capture, function: Callable[[list[Tensor]], Any], inputs: list[Tensor]) -> None:
        device = inputs[0].device
        pool = next((one.graph.pool() for one in self._captures.values() if one.graph is not None), None)
        before, stream = torch.cuda.memory_allocated(device), torch.cuda.current_stream(device)
        self._stream = self._stream or torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        graph, static = torch.cuda.CUDAGraph(), [tensor.clone() for tensor in inputs]
        try:
            with torch.cuda.device(device), torch.cuda.graph(graph, pool, self._stream, "thread_local"):
                capture.result = function(static)
        finally:
            torch.cuda.set_stream(stream)  # a capture that fails leaves its own stream selected
        capture.graph, capture.inputs = graph, static
        capture.num_bytes = torch.cuda.memory_allocated(device) - before


def _replay(capture: _Capture, inputs: list[Tensor]) -> Any:
    torch._foreach_copy_(list(capture.inputs), inputs, non_blocking=True)
    capture.graph.replay()
    return capture.result


def _is_close(found: Any, expected: Any) -> bool:
    pairs = zip(*(list_tensors(batch_leaves(result)) for result in (found, expected)), strict=True)
    values = [(one.float().nan_to_num(0, 0, 0), other.float().nan_to_num(0, 0, 0)) for one, other in pairs]
    return bool(sum((one - other).norm() for one, other in values) <= _TOLERANCE * sum(one.norm() for _, one in values))
