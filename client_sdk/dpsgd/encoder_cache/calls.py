"""Intercept the calls of an encoder, and check that a call is a pure function of its inputs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ...training.batch_types import batch_leaves
from ...training.rng import HostRandomState
from ..checks.digests import hash_rows, is_plain_tensor
from ..model_state import ModelState
from ..provenance import Provenance, list_inputs

Inputs = tuple[tuple[Any, ...], dict[str, Any]]  # positional and keyword arguments

_CONVERSIONS = frozenset({"item", "tolist", "numpy", "__array__", "__int__", "__index__", "__float__"})

# DP-SGD's function modes need not see the cache's own tensor operations, and would make them several times slower.
unobserved = torch._C.DisableTorchFunction


@contextmanager
def intercept(handlers: Mapping[nn.Module, Callable[[Inputs], Any]]) -> Iterator[None]:
    """Replace each module's ``forward`` with its handler, which sees the module unmodified."""

    def replace_forward(module: nn.Module) -> None:
        @wraps(module.forward)
        def forward(*args: Any, **kwargs: Any) -> Any:
            vars(module).pop("forward", None)
            try:
                return handlers[module]((args, kwargs))
            finally:
                replace_forward(module)

        vars(module)["forward"] = forward

    try:
        for module in handlers:
            replace_forward(module)
        yield
    finally:
        for module in handlers:
            vars(module).pop("forward", None)


def call_checked(encoder: nn.Module, state: ModelState, inputs: Inputs, size: int) -> tuple[Any, bool]:
    """Run an encoder on ``size`` examples, and return its output and whether that may be cached.

    It may not if the call draws random numbers, reads a trainable tensor, or changes ``state`` or its inputs. With
    several examples, every output must also have one row for each, in their order.

    Raises:
        UncacheableError: the inputs cannot be hashed. The encoder has not run.
    """
    with unobserved():
        before = HostRandomState.capture(), hash_rows(inputs)
        watcher = _Watcher(encoder, size)
    with watcher:
        output = encoder.forward(*inputs[0], **inputs[1])
    with unobserved():
        tensors = [leaf for leaf in batch_leaves(output) if leaf is not None]
        is_pure = watcher.is_pure and state.is_intact() and bool(tensors) and all(map(is_plain_tensor, tensors))
        if is_pure and watcher.provenance is not None:
            is_pure = all(watcher.provenance.is_batched(t) and len(t) == size for t in tensors)
        return output, is_pure and before == (HostRandomState.capture(), hash_rows(inputs))


class _Watcher(TorchFunctionMode):
    """Follows the operations of one call.

    Attributes:
        provenance: The origin of the call's tensors, if it has several examples.
        is_pure: False once an operation has read a trainable tensor, or has turned several examples into a number, such
            as the length of the longest, on which the output's shape could depend.
    """

    def __init__(self, encoder: nn.Module, size: int) -> None:
        super().__init__()
        self.provenance, self.is_pure = Provenance(size, encoder.buffers()) if size > 1 else None, True

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name, provenance = kwargs or {}, getattr(func, "__name__", ""), self.provenance
        with unobserved():
            inputs = list_inputs(name, args, kwargs)
            self.is_pure &= not any(tensor.requires_grad for tensor in inputs)
            origins = list(map(provenance.origin, inputs)) if provenance else []
        result = func(*args, **kwargs)
        if provenance is not None:
            with unobserved():
                provenance.record(name, args, kwargs, inputs, origins, args[0] if name == "__setitem__" else result)
                is_number = isinstance(result, Tensor) and not result.dim() and result.dtype != torch.bool
                if (is_number or name in _CONVERSIONS) and not all(map(provenance.is_shared, inputs)):
                    self.is_pure = False
        return result
