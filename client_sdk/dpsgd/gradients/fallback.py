"""Per-sample gradients of operations without a rule, by giving each example its own view of the weights.

Autograd then returns one gradient per view. A broadcasting operation takes the views as rows of an expanded tensor and
still runs once. Any other operation runs once per example, while the rest of the model stays batched. That is
slower than a graph, and serves the tasks with ``example_losses`` that cannot be traced.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ....core.memory import is_out_of_memory
from .provenance import Provenance, list_tensors

# These save no operand that would change shape, so activation checkpointing can recompute them without the views.
_BROADCASTING = frozenset({"add", "add_", "__add__", "__radd__", "__iadd__", "sub", "sub_", "__sub__", "where"})
_CONCATENATING = frozenset({"cat", "concat", "concatenate"})
_RECURRENT = frozenset({"lstm", "gru", "rnn_tanh", "rnn_relu"})
_ATTENTION = "scaled_dot_product_attention"
_CHUNK = 1 << 22  # gradient values in memory at a time
# Several times faster than the public way to tell, but older versions of torch lack it.
_read_saved_tensor_hooks = getattr(torch._C._autograd, "_top_saved_tensors_default_hooks", None)

Observe = Callable[[Tensor, Tensor, Callable[[Tensor], Iterator[Tensor]]], Tensor]

_watchers: ContextVar[tuple[dict[str, float], ...]] = ContextVar("foedus_looped_operations", default=())


@contextmanager
def watch_loops() -> Iterator[dict[str, float]]:
    """Collect the seconds of the operations that run once per example, by name."""
    looped: dict[str, float] = {}
    token = _watchers.set((*_watchers.get(), looped))
    try:
        yield looped
    finally:
        _watchers.reset(token)


@contextmanager
def hide_loops() -> Iterator[None]:
    """Keep the loops of a block from the enclosing ``watch_loops``."""
    token = _watchers.set(())
    try:
        yield
    finally:
        _watchers.reset(token)


@contextmanager
def time_loop(name: str) -> Iterator[None]:
    """Mark a block that runs an operation once per example."""
    start = time.perf_counter()
    try:
        yield
    finally:
        for looped in _watchers.get():
            looped[name] = looped.get(name, 0.0) + time.perf_counter() - start


@dataclass(frozen=True, slots=True)
class Fallback:
    """Runs an operation on the examples and on shared tensors that require gradients.

    Attributes:
        size: Number of examples.
        provenance: Origin of the forward pass's tensors.
        observe: Takes a shared tensor, its expanded view, and a function that splits the view's gradient into one
            gradient of the shared tensor per example. Returns the tensor to use in place of the view.
    """

    size: int
    provenance: Provenance
    observe: Observe

    def run(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], inputs: Sequence[Tensor]) -> Any:
        """Return the operation's result, or None if its rows cannot be attributed to examples."""
        name = getattr(func, "__name__", "")
        if name in _BROADCASTING or name in _CONCATENATING or name == _ATTENTION:
            return self._broadcast(func, args, kwargs, inputs)
        writes = name.endswith("_") and not name.endswith("__")
        writes |= name.startswith(("__i", "__set")) or kwargs.get("max_norm") is not None or "out" in kwargs
        if writes or (name == "batch_norm" and kwargs.get("training", True)) or is_checkpointed():
            return None
        try:
            with time_loop(name):
                return self._loop(func, args, kwargs, inputs)
        except (RuntimeError, ValueError, IndexError, AssertionError) as error:  # the operation is not row-wise
            if is_out_of_memory(error):
                raise
            return None

    def _broadcast(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], inputs: Sequence[Tensor]) -> Any:
        dims = max(tensor.dim() for tensor in inputs)
        batched = [t for t in inputs if t.dim() == dims > 0 and len(t) > 1 and not self.provenance.is_shared(t)]
        if not batched or not all(map(self.provenance.is_batched, batched)):
            return None
        if func.__name__ in _CONCATENATING:
            dim = args[1] if len(args) > 1 else kwargs.get("dim", kwargs.get("axis", 0))
            if dim % dims == 0:
                return None
        elif func.__name__ in ("add_", "sub_", "__iadd__") and self.provenance.is_shared(args[0]):
            return None

        def expand(tensor: Tensor) -> Tensor:
            return self._expand_rows(tensor, dims, len(batched[0])) if self._is_weight(tensor) else tensor

        return func(*_map(expand, args), **_map(expand, kwargs))

    def _expand_rows(self, weight: Tensor, dims: int, rows: int) -> Tensor:
        aligned = weight[(None,) * (dims - weight.dim())]
        shape, has_rows, run = weight.shape, len(aligned) > 1, rows // self.size

        def split(grad: Tensor) -> Iterator[Tensor]:
            if not has_rows:
                yield torch.unflatten(grad, 0, (self.size, run)).sum(1).reshape(self.size, *shape)
                return
            # The tensor is already expanded, as a class token is. Each example's gradient keeps only its own rows.
            owners = (torch.arange(rows, device=grad.device) // run).reshape(rows, *[1] * (dims - 1))
            examples = torch.arange(self.size, device=grad.device).reshape(-1, *[1] * dims)
            for chunk in torch.split(examples, max(1, _CHUNK // grad.numel())):
                yield torch.where(owners == chunk, grad, 0)

        return self.observe(weight, aligned.expand(rows, *aligned.shape[1:]), split)

    def _loop(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], inputs: Sequence[Tensor]) -> Any:
        split_dims, output_dims = self._batch_dims(func.__name__, args, kwargs, inputs)
        pieces: dict[int, Sequence[Tensor]] = {}
        for tensor in inputs:
            dim = split_dims.get(id(tensor))
            if dim is not None and not self.provenance.is_shared(tensor):
                if not self.provenance.is_batched(tensor, dim):
                    return None
            elif self._is_weight(tensor) and id(tensor) not in pieces:
                views = self.observe(tensor, tensor.expand(self.size, *tensor.shape), lambda grad: iter([grad]))
                pieces[id(tensor)] = views.unbind()
            if dim is not None:
                own = pieces.get(id(tensor), [tensor] * self.size) if self._is_weight(tensor) else [tensor] * self.size
                run = tensor.shape[dim] // self.size
                pieces[id(tensor)] = [t.narrow(dim, index * run, run) for index, t in enumerate(own)]
        if not split_dims:
            return None
        rows = next(t.shape[split_dims[id(t)]] for t in inputs if id(t) in split_dims)
        results = []
        for index in range(self.size):
            own_args, own_kwargs = _map(lambda t: pieces[id(t)][index] if id(t) in pieces else t, (args, kwargs))  # noqa: B023
            results.append(func(*own_args, **own_kwargs))
        if isinstance(results[0], Tensor):
            return _join(results, 0, rows)
        if type(results[0]) is not tuple or len(results[0]) > len(output_dims):
            return None
        return tuple(
            _join(parts, dim, rows) for parts, dim in zip(zip(*results, strict=True), output_dims, strict=False)
        )

    def _batch_dims(
        self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], inputs: Sequence[Tensor]
    ) -> tuple[dict[int, int], tuple[int, ...]]:
        """Return the batch dimension of each input to split, by id, and of the outputs if there are several."""
        dims = {id(tensor): 0 for tensor in inputs if tensor.dim() and not self.provenance.is_shared(tensor)}
        if name in _RECURRENT and len(args) == 9 and args[0].dim() == 3:
            first = 0 if args[8] else 1  # batch_first
            return {id(args[0]): first} | {id(state): 1 for state in list_tensors(args[1:2])}, (first, 1, 1)
        if name == "multi_head_attention_forward" and args[0].dim() == 3:
            masks = [(kwargs.get("key_padding_mask"), 2), (kwargs.get("attn_mask"), 3)]
            by_row = {id(mask): 0 for mask, rank in masks if mask is not None and mask.dim() == rank}
            return {id(tensor): 1 for tensor in args[:3]} | by_row, (1, 0)
        return dims, ()

    def _is_weight(self, tensor: Tensor) -> bool:
        return tensor.requires_grad and self.provenance.is_shared(tensor)


def _join(parts: Sequence[Tensor | None], dim: int, rows: int) -> Tensor | None:
    if parts[0] is None:
        return None
    joined = torch.cat(list_tensors(parts), dim)
    if joined.shape[dim] != rows:
        raise ValueError(f"expected {rows} rows, got {joined.shape[dim]}")
    return joined


def _map(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, Mapping):
        return {key: _map(function, item) for key, item in value.items()}
    return type(value)(_map(function, item) for item in value) if type(value) in (list, tuple) else value


def is_checkpointed() -> bool:
    """Return whether activation checkpointing is active. It recomputes operations without taps or loops."""
    if _read_saved_tensor_hooks is not None:
        hooks = _read_saved_tensor_hooks(True)
        return hooks is not None and not hasattr(hooks[0], "is_cached")  # the cache of frozen layers repeats nothing
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks("saved tensor hooks are active"):
            return False
    except RuntimeError:
        return True
