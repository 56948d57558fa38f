"""Check each call of a pass under ``vmap``, and run it on the whole group or on a copy of each example."""

from __future__ import annotations

import operator
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.functional import cross_entropy, nll_loss, one_hot, scaled_dot_product_attention
from torch.overrides import TorchFunctionMode

from ....core.memory import is_out_of_memory
from ...training.batch_types import batch_leaves, describe_batch, map_batch
from ...training.rng import read_generators
from ..gradients.ctc_targets import CTC_LOSSES, check_ctc_targets
from ..gradients.fallback import time_loop
from ..gradients.provenance import list_tensors, read_version
from .allow_list import NAN_BY_POSITION, is_listed, writes_in_place
from .group import ExampleGroup, UnbatchableError, is_batched, is_dense
from .products import protect_rows
from .signature_check import keeps_examples_apart
from .signatures import Signature, describe_call

METADATA = frozenset(
    {"size", "dim", "ndimension", "numel", "nelement", "__len__", "element_size", "get_device", "__hash__"}
    | {"is_floating_point", "is_complex", "is_contiguous"}
)
VIEW_ATTRIBUTES = frozenset({"T", "mT", "H", "mH", "real", "imag"})

_READS = frozenset({"__bool__", "__int__", "__index__", "__float__", "item", "tolist"})
_FACTORIES = frozenset({"empty", "zeros", "ones", "full", "clone", "empty_like", "zeros_like", "new_zeros"})
_AUTOGRAD = frozenset({"grad", "backward", "requires_grad_", "register_hook", "retain_grad", "custom_function_call"})
_RECURRENT = frozenset({"lstm", "gru", "rnn_tanh", "rnn_relu"})
_SHARED_WRITE = "writes to memory that the examples share, such as a buffer or a weight"

_Rows = Mapping[int, Sequence[Tensor]]  # what each example gets in place of a tensor, by that tensor's ID


class MappedOperations(TorchFunctionMode):
    """The function mode next to ``vmap``. A call that is not listed, or fails its check, runs once for each example."""

    def __init__(self, group: ExampleGroup) -> None:
        super().__init__()
        self._group = group
        self._read_only: set[torch.UntypedStorage] = set()  # views that became copies, and their bases

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self.call(func, args, kwargs or {})

    def call(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run one operation. Another mode can call this, so that its own operations pass through no mode."""
        group, name = self._group, getattr(func, "__name__", "")
        if not group.is_mapping or name in METADATA:
            return func(*args, **kwargs)
        if name == "__get__" and (attribute := getattr(func.__self__, "__name__", "")) not in VIEW_ATTRIBUTES:
            return group.tensors.add(_get_attribute(attribute, func, args[0]))
        if name in _AUTOGRAD:
            group.refuse(f"the model or the loss calls autograd itself ({name})")
        was_active = group.guard.switch(False)
        group.course.append(name)
        try:
            return group.note_result(self._run(name, func, args, kwargs))
        finally:
            group.guard.switch(was_active)

    def _run(self, name: str, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], *, again: bool = False) -> Any:
        group, tensors = self._group, list_tensors([*args, *kwargs.values()])
        is_mapped, failure = False, None
        try:
            if not any(map(group.holds, tensors)):
                return self._share(name, func(*args, **kwargs))
            group.require_innermost()
            if name == "__get__" or (
                is_listed(func, kwargs, tensors) and not self._has_misplaced_nan(func, tensors[0])
            ):
                if writes_in_place(name, kwargs):
                    self._require_writable(name, args[0])
                if name in ("__getitem__", "__setitem__") and _is_mask(args[1], args[0]):
                    is_mapped = True
                    return self._index_by_mask(func, *args)
                if func is scaled_dot_product_attention and (args[4] if args[4:] else kwargs.get("dropout_p")):
                    group.refuse("attention has dropout and a very long input")
                protected = protect_rows(func, args, kwargs)
                if (mapped := _choose_mapped_call(describe_call(func, args, kwargs))) is not None:
                    is_mapped = True
                    return self._run_mapped(func, protected, *mapped.cast(args, kwargs))
            if name in _READS:
                return func(self._read(name, args[0]))
            if name == "_is_all_true":  # torch.distributions checks its arguments with it
                return args[0].all()
            if name in ("__repr__", "__format__"):
                group.refuse("the model or the loss prints a tensor")
        except Exception as error:  # noqa: BLE001  (the task must not see an error that another example has caused)
            if is_out_of_memory(error):
                group.abandon(error)
            if writes_in_place(name, kwargs):  # it may have written a part
                group.abandon(UnbatchableError(f"{name} cannot write in place for each example", is_common=False))
            failure = error if is_mapped else None
        if group.reset_empty_slots(tensors) and failure is not None and not again:
            return self._run(name, func, args, kwargs, again=True)
        group.is_looping = True
        try:
            with time_loop(name):
                result = self._run_each(name, func, args, kwargs)
        finally:
            group.is_looping = False
        if failure is not None:  # the loop rounds differently, and one example's values may have caused the error
            group.abandon(UnbatchableError(f"{name} raises {type(failure).__name__} under vmap", is_common=False))
        return result

    def _has_misplaced_nan(self, func: Any, tensor: Tensor) -> bool:
        """Return whether all examples have a NaN whose result would depend on its place. If some do, divide them."""
        if func not in NAN_BY_POSITION or not tensor.is_cpu:
            return False
        values_B = self._group.unwrap(tensor).detach()
        if not values_B.sum().isnan():
            return False
        return bool(self._group.read_common(values_B.isnan().reshape(len(values_B), -1).any(1)))

    def _share(self, name: str, result: Any) -> Any:
        """Return the result of a call whose arguments are the same for all examples."""
        group = self._group
        if any(map(group.holds, list_tensors([result]))):
            group.refuse(f"{name} reads a tensor that is not among its arguments")
        if name in _FACTORIES and is_dense(result) and group.is_innermost():  # examples may write to it
            return group.wrap(group.unwrap(result).clone(memory_format=torch.contiguous_format))
        group.guard.share(result)
        return result

    def _run_mapped(self, func: Any, protected: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run a call on the whole group. The substitutes are for common calls that would be slow or fail the check."""
        if func is one_hot:  # vmap would accept a class that is out of range
            return self._encode_one_hot(*args, **kwargs)
        if func is Tensor.squeeze_ and len(args) == 1 and not kwargs:  # vmap would also remove a group of one
            return func(args[0], tuple(range(args[0].dim())))
        if func is scaled_dot_product_attention:
            return self._attend(protected, *args, **kwargs)
        if func in (cross_entropy, nll_loss) and _is_plain_class_loss(args, kwargs):
            return self._compute_class_loss(func, *args, **kwargs)
        if func is functional.batch_norm and _is_frozen_norm(args, kwargs):
            return self._normalize(*args, **kwargs)
        if func is functional.triplet_margin_loss and kwargs["size_average"] is None and kwargs["reduce"] is None:
            return _compute_triplet_loss(*args, **kwargs)
        if func is Tensor.scatter_:  # only the form that returns a copy has a batching rule
            return args[0].copy_(Tensor.scatter(*args, **kwargs))
        return protected(*args, **kwargs)

    def _normalize(self, values: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Join the examples' rows for a fixed ``batch_norm``. ``vmap`` has no rule for some of cuDNN's inputs."""
        values_B = self._group.unwrap(values)
        with self._group.suspend():
            return self._group.wrap(functional.batch_norm(values_B.flatten(0, 1), *args, **kwargs).view(values_B.shape))

    def _is_shared(self, tensor: Tensor) -> bool:
        """Return whether the examples have the same memory. A weight is batched, but only by expanding it."""
        if not is_batched(tensor):
            return True
        values_B = self._group.unwrap(tensor)
        return bool(values_B.numel() and not values_B.stride(0))

    def _require_writable(self, name: str, tensor: Tensor) -> None:
        if self._is_shared(tensor):
            self._group.refuse(f"{name} {_SHARED_WRITE}")
        if not self._read_only:
            return
        if self._group.unwrap(tensor).untyped_storage() in self._read_only:
            self._group.refuse(f"{name} writes to a view that had to be copied for each example, or to its base")

    def _read(self, name: str, tensor: Tensor) -> Tensor:
        """Return the value that all examples have."""
        values_B = self._group.unwrap(tensor)
        if name == "__bool__":
            values_B = values_B.bool()
        if values_B.is_floating_point() and name in ("item", "__float__"):  # no two examples would agree
            self._group.refuse(f"the model or the loss reads a real number with {name.strip('_')}(), as for logging")
        return self._group.read_common(values_B)

    def _index_by_mask(self, func: Any, tensor: Tensor, mask: Tensor, *assigned: Any) -> Any:
        group = self._group
        if assigned and isinstance(assigned[0], int | float):
            aligned = mask.reshape(*mask.shape, *[1] * (tensor.dim() - mask.dim()))
            self._run("masked_fill_", Tensor.masked_fill_, (tensor, aligned, assigned[0]), {})
            return None
        count = int(self._read("item", mask.sum()))
        group.reset_empty_slots([mask])
        places_B = group.unwrap(mask).nonzero()[:, 1:].reshape(group.size, count, mask.dim())
        return self._run(func.__name__, func, (tensor, group.wrap(places_B).unbind(1), *assigned), {})

    def _encode_one_hot(self, tensor: Tensor, num_classes: int = -1) -> Tensor:
        if num_classes == -1:
            num_classes = 1 + int(self._read("item", tensor.max()))
        classes_B = self._group.unwrap(tensor)[..., None]
        with self._group.suspend():  # one_hot would read the range of all examples' classes
            return self._group.wrap(classes_B.new_zeros(*classes_B.shape[:-1], num_classes).scatter_(-1, classes_B, 1))

    def _compute_class_loss(self, func: Any, scores: Tensor, labels: Tensor, reduction: str, **kwargs: Any) -> Tensor:
        """Join the examples' rows for the loss's own kernel. ``vmap`` would run it in Python, and import sympy."""
        group = self._group
        scores_BNC, labels_BN = group.unwrap(scores), group.unwrap(labels)
        with group.suspend():
            losses = func(scores_BNC.flatten(0, 1), labels_BN.flatten(), reduction="none", **kwargs)
            losses = losses.view(labels_BN.shape)
            if reduction != "none":
                losses = losses.sum(1)
            if reduction == "mean":
                losses = losses / (labels_BN != kwargs["ignore_index"]).sum(1)
            return group.wrap(losses)

    def _attend(
        self,
        attend: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        *args: Any,
        **kwargs: Any,
    ) -> Tensor:
        """Join the examples along attention's own batch dimension, so that its fused kernel runs once."""
        group = self._group
        tensors = [query, key, value] if attn_mask is None else [query, key, value, attn_mask]
        dims = max(tensor.dim() for tensor in tensors)
        aligned = [tensor[(None,) * (max(4, dims) - tensor.dim())] for tensor in tensors]
        rows = max(map(len, aligned))
        joined = [group.unwrap(tensor.expand(rows, *tensor.shape[1:])).flatten(0, 1) for tensor in aligned]
        mask = None if attn_mask is None else joined[3]
        with group.suspend():
            output = attend(joined[0], joined[1], joined[2], mask, dropout_p, *args, **kwargs)
            return group.wrap(output.reshape(group.size, *(rows, *output.shape[1:])[-dims:]))

    def _run_each(self, name: str, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Call a function outside ``vmap`` for each example, with copies of its values.

        An error reaches the caller only if every example raises it.
        """
        group = self._group
        if _has_own_generator(name, args, kwargs):
            group.refuse(f"{name} draws random numbers")
        tensors = {id(leaf): leaf for leaf in batch_leaves((args, kwargs)) if isinstance(leaf, Tensor)}
        with group.suspend():
            own = {key: group.unwrap(tensor) for key, tensor in tensors.items() if not self._is_shared(tensor)}
            if _addresses_neighbours(name, own.values()):
                group.refuse(f"{name} addresses the memory around a slice")
            rows = {key: group.list_rows(tensor) for key, tensor in tensors.items()}
            rows |= {key: tuple(row.clone() for row in rows[key]) for key in own}
            given = {key: rows[key][0] for key in tensors}  # to the first example
            before = {key: (_describe_memory(tensor), read_version(tensor)) for key, tensor in given.items()}
            # Some kernels write without changing the version, as batch_norm does with its statistics.
            common = {key: tensor for key, tensor in given.items() if key not in own}
            shared = [(tensor, tensor.detach().clone()) for tensor in common.values() if _is_plain(tensor)]
            results = self._call_each(name, func, args, kwargs, rows)
            if any(read_version(tensor) != before[key][1] for key, tensor in common.items()):
                group.refuse(f"{name} {_SHARED_WRITE}")
            unequal = [(tensor, saved) for tensor, saved in shared if not torch.equal(tensor, saved)]
            if not all(_is_equal(*pair) for pair in unequal):
                group.refuse(f"{name} {_SHARED_WRITE}")
            group.require_agreement([describe_batch(_describe, result) for result in results])
            if isinstance(results[0], Exception):
                raise results[0]
            if any(_describe_memory(tensor) != before[key][0] for key, tensor in given.items()):
                group.refuse(f"{name} changes the shape, the storage or requires_grad of a tensor in place")
            for key, values_B in own.items():
                copies_B = torch.stack(rows[key])
                if _is_written(rows[key], before[key][1], copies_B, values_B):
                    self._require_writable(name, tensors[key])
                    values_B.copy_(copies_B)
            return map_batch(partial(self._join, tensors, rows), *results)

    def _call_each(
        self, name: str, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], rows: _Rows
    ) -> list[Any]:
        """Return each example's result or error."""
        size = self._group.size

        def list_values(value: Any) -> Sequence[Any]:
            if id(value) in rows or rows.keys().isdisjoint(map(id, batch_leaves(value))):
                return rows.get(id(value), [value] * size)
            return [map_batch(partial(_select_row, rows, row), value) for row in range(size)]

        def attempt(_row: int, *values: Any) -> Any:
            own, named = values[: len(args)], dict(zip(kwargs, values[len(args) :], strict=True))
            try:
                if func in CTC_LOSSES:
                    check_ctc_targets(own, named)
                return func(*own, **named)
            except Exception as error:  # noqa: BLE001  (the caller compares and raises it)
                if is_out_of_memory(error):
                    self._group.abandon(error)
                return error.with_traceback(None)

        before = read_generators()
        results = list(map(attempt, range(size), *map(list_values, [*args, *kwargs.values()])))
        if read_generators() != before:
            self._group.refuse(f"{name} draws random numbers")
        return results

    def _join(self, tensors: Mapping[int, Tensor], rows: _Rows, *leaves: Any) -> Any:
        """Return the examples' results as one value. A view of an argument is no longer one, so both are read-only."""
        if not is_dense(leaves[0]):
            if not isinstance(leaves[0], int | float | torch.dtype | None):
                self._group.refuse(f"the model or the loss converts a tensor to {type(leaves[0]).__name__}")
            return leaves[0]
        for key, given in rows.items():
            if all(map(operator.is_, leaves, given)):
                return tensors[key]
        joined_B = torch.stack(leaves)
        for key, given in rows.items():
            if any(map(torch._C._is_alias_of, leaves, given)):  # type: ignore[attr-defined]
                self._read_only |= {joined_B.untyped_storage(), self._group.unwrap(tensors[key]).untyped_storage()}
        return self._group.wrap(joined_B)


@dataclass(frozen=True, slots=True)
class _MappedCall:
    """Runs a call on a group, after converting its real tensors to ``dtype`` as autocast would."""

    dtype: torch.dtype | None = None

    def __call__(self, group: ExampleGroup, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        return MappedOperations(group)._run_mapped(func, protect_rows(func, args, kwargs), *self.cast(args, kwargs))

    def cast(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        return (args, kwargs) if self.dtype is None else map_batch(self._cast_leaf, (args, kwargs))

    def _cast_leaf(self, leaf: Any) -> Any:
        is_eligible = isinstance(leaf, Tensor) and leaf.is_floating_point() and leaf.dtype != torch.float64
        return leaf.to(self.dtype) if is_eligible else leaf


def _choose_mapped_call(signature: Signature) -> _MappedCall | None:
    """Return the first form of a call that passes its check. Autocast misses functions that ``vmap`` decomposes."""
    casts = [dtype for _, lower in signature.autocast for dtype in (lower, torch.float32)]
    for call in map(_MappedCall, (None, *casts)):
        if keeps_examples_apart(signature, call):
            return call
    return None


def _get_attribute(attribute: str, getter: Any, tensor: Tensor) -> Any:
    if attribute == "requires_grad" and is_batched(tensor):
        return torch._C._functorch.get_unwrapped(tensor).requires_grad
    if attribute == "data" and is_batched(tensor):
        return tensor.detach()
    return getter(tensor)


def _select_row(rows: _Rows, row: int, leaf: Any) -> Any:
    return rows[id(leaf)][row] if id(leaf) in rows else leaf


def _describe(leaf: Any) -> Hashable:
    """Return all that Python code can learn from a result without reading a tensor."""
    return (leaf.shape, leaf.dtype) if is_dense(leaf) else repr(leaf)


def _describe_memory(tensor: Tensor) -> Hashable:
    return (tensor.shape, tensor.stride(), tensor.data_ptr(), tensor.requires_grad) if _is_plain(tensor) else None


def _is_plain(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and not tensor.is_nested


def _addresses_neighbours(name: str, stacks: Iterable[Tensor]) -> bool:
    """Return whether a call could read values of the example that the copy of a slice lacks."""
    return name.startswith("as_strided") and any(one.untyped_storage().nbytes() != one.nbytes for one in stacks)


def _is_written(copies: Sequence[Tensor], version: int, copies_B: Tensor, values_B: Tensor) -> bool:
    return any(read_version(copy) != version for copy in copies) or not _is_equal(copies_B, values_B)


def _is_equal(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one, other) or torch.allclose(one, other, 0, 0, equal_nan=True)


def _has_own_generator(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    if name in _RECURRENT:  # cuDNN has one for dropout
        return any(isinstance(value, float) and value > 0 for value in args)
    return kwargs.get("generator") is not None


def _is_plain_class_loss(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a loss gets rows of scores with one class index each, and no class weights."""
    if len(args) != 2 or any(kwargs.get(key) is not None for key in ("weight", "size_average", "reduce")):
        return False
    scores, labels = args
    is_matched = scores.dim() == 2 and labels.shape == scores.shape[:1] and labels.dtype == torch.int64
    return is_matched and kwargs.get("reduction") in ("none", "sum", "mean")


def _is_frozen_norm(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether ``batch_norm`` scales and shifts all examples alike."""
    return not kwargs["training"] and args[0].dim() > 1 and not any(map(is_batched, (*args[1:], *kwargs.values())))


def _compute_triplet_loss(*triplet: Tensor, p: float, eps: float, **kwargs: Any) -> Tensor:
    """Compose the loss from functions that have batching rules."""
    options = {name: kwargs[name] for name in ("margin", "swap", "reduction")}
    distance = partial(functional.pairwise_distance, p=p, eps=eps)
    return functional.triplet_margin_with_distance_loss(*triplet, distance_function=distance, **options)


def _is_mask(index: Any, tensor: Tensor) -> bool:
    if not is_batched(index) or index.dtype != torch.bool:
        return False
    return bool(index.dim() and index.shape == tensor.shape[: index.dim()])
