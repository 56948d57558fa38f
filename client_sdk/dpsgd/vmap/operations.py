"""Give the operations that ``vmap`` lacks, or checks less strictly, the result that they have on one example."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import one_hot, scaled_dot_product_attention
from torch.overrides import TorchFunctionMode

from ....core.memory import is_out_of_memory
from ..provenance import list_tensors
from .group import ExampleGroup, is_batched, is_dense

METADATA = frozenset({"size", "dim", "numel", "__len__", "is_floating_point", "is_contiguous", "__hash__"})

_READS = frozenset({"__bool__", "__int__", "__index__", "__float__", "item", "tolist"})
_FACTORIES = frozenset({"empty", "zeros", "ones", "full", "clone", "empty_like", "zeros_like", "new_zeros"})
_AUTOGRAD = frozenset({"grad", "backward", "requires_grad_", "register_hook", "retain_grad", "custom_function_call"})
_RECURRENT = frozenset({"lstm", "gru", "rnn_tanh", "rnn_relu"})
_ASSIGNMENTS = ("__set", "__iadd", "__isub", "__imul", "__idiv", "__itruediv", "__iand", "__ior", "__ixor", "__ipow")


class MappedOperations(TorchFunctionMode):
    """The function mode next to ``vmap``. An operation that fails there runs once for each example."""

    def __init__(self, group: ExampleGroup) -> None:
        super().__init__()
        self._group = group

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self.call(func, args, kwargs or {})

    def call(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run one operation. Another mode can call this, so that its own operations pass through no mode."""
        name = getattr(func, "__name__", "")
        if not self._group.is_mapping or name in METADATA:
            return func(*args, **kwargs)
        if name == "__get__":
            return self._get_attribute(func, args[0])
        if name in _AUTOGRAD:
            self._group.refuse(f"the model or the loss calls autograd itself ({name})")
        try:
            return self._run(name, func, args, kwargs)
        except Exception as error:  # noqa: BLE001  (the task must not see an error that another example has caused)
            if is_out_of_memory(error):
                self._group.abandon(error)
        return self._run_each(name, func, args, kwargs)

    def _get_attribute(self, getter: Any, tensor: Tensor) -> Any:
        attribute = getattr(getter.__self__, "__name__", "")
        if attribute == "requires_grad" and is_batched(tensor):
            return torch._C._functorch.get_unwrapped(tensor).requires_grad
        if attribute == "data" and is_batched(tensor):
            return tensor.detach()
        return getter(tensor)

    def _run(self, name: str, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        group = self._group
        if name in _READS and is_batched(args[0]):
            return func(self._read(name, args[0]))
        if name in ("__repr__", "__format__") and is_batched(args[0]):  # the text would show the whole group
            group.refuse("the model or the loss prints a tensor")
        if name in ("__getitem__", "__setitem__") and _is_mask(args[1], args[0]):
            return self._index_by_mask(func, *args)
        if name == "one_hot":  # vmap would accept a class that is out of range
            return self._encode_one_hot(*args, **kwargs)
        if name == "embedding" and is_batched(args[1]):  # an index out of range would read the next example's table
            return self._run_each(name, func, args, kwargs)
        if name.startswith("index_fill"):  # the index -1 would write to the previous example
            return self._run_each(name, func, args, kwargs)
        if func is scaled_dot_product_attention:
            return self._attend(*args, **kwargs)
        result = func(*args, **kwargs)
        if name in _FACTORIES and is_dense(result) and not is_batched(result):  # examples may write to it
            return group.wrap(group.unwrap(result).clone(memory_format=torch.contiguous_format))
        return result

    def _read(self, name: str, tensor: Tensor) -> Tensor:
        """Return the value that all examples have."""
        values_B = self._group.unwrap(tensor)
        if name == "__bool__":
            values_B = values_B.bool()
        if values_B.is_floating_point() and name in ("item", "__float__"):  # no two examples would agree
            self._group.refuse(f"the model or the loss reads a real number with {name.strip('_')}(), as for logging")
        values_B = values_B.cpu()
        self._group.require_agreement(list(map(repr, values_B.tolist())))
        return values_B[0]

    def _index_by_mask(self, func: Any, tensor: Tensor, mask: Tensor, *assigned: Any) -> Any:
        group = self._group
        if assigned and isinstance(assigned[0], int | float):
            tensor.masked_fill_(mask.reshape(*mask.shape, *[1] * (tensor.dim() - mask.dim())), assigned[0])
            return None
        count = int(self._read("item", mask.sum()))
        places_B = group.unwrap(mask).nonzero()[:, 1:].reshape(group.size, count, mask.dim())
        return func(tensor, group.wrap(places_B).unbind(1), *assigned)

    def _encode_one_hot(self, tensor: Tensor, num_classes: int = -1) -> Tensor:
        if num_classes == -1:
            num_classes = 1 + int(self._read("item", tensor.max()))
        with self._group.suspend():
            return self._group.wrap(one_hot(self._group.unwrap(tensor), num_classes))

    def _attend(
        self,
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
        if dropout_p:
            group.refuse("attention has dropout and a very long input")
        tensors = [query, key, value] if attn_mask is None else [query, key, value, attn_mask]
        dims = max(tensor.dim() for tensor in tensors)
        aligned = [tensor[(None,) * (max(4, dims) - tensor.dim())] for tensor in tensors]
        rows = max(map(len, aligned))
        joined = [group.unwrap(tensor.expand(rows, *tensor.shape[1:])).flatten(0, 1) for tensor in aligned]
        mask = None if attn_mask is None else joined[3]
        with group.suspend():
            output = scaled_dot_product_attention(joined[0], joined[1], joined[2], mask, 0.0, *args, **kwargs)
            return group.wrap(output.reshape(group.size, *(rows, *output.shape[1:])[-dims:]))

    def _run_each(self, name: str, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        group = self._group
        if _writes(name, kwargs):
            group.refuse(f"{name} cannot write in place for each example, as when it updates a buffer")
        if _has_own_generator(name, args, kwargs):
            group.refuse(f"{name} draws random numbers")
        # Some kernels update their arguments, as batch_norm does with its statistics.
        tensors = [tensor for tensor in list_tensors([*args, *kwargs.values()]) if tensor.layout == torch.strided]
        shared = [(tensor, tensor.clone()) for tensor in tensors if not is_batched(tensor)]
        try:
            return group.call_each(name, lambda own, named: func(*own, **named), (args, kwargs))
        finally:
            if not all(torch.equal(tensor, saved) for tensor, saved in shared):
                group.refuse(f"{name} updates a buffer")


def _has_own_generator(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    if name in _RECURRENT:  # cuDNN has one for dropout
        return any(isinstance(value, float) and value > 0 for value in args)
    return kwargs.get("generator") is not None


def _is_mask(index: Any, tensor: Tensor) -> bool:
    if not is_batched(index) or index.dtype != torch.bool:
        return False
    return bool(index.dim() and index.shape == tensor.shape[: index.dim()])


def _writes(name: str, kwargs: Mapping[str, Any]) -> bool:
    if name.startswith("__"):
        return name.startswith(_ASSIGNMENTS)
    if kwargs.get("out") is not None or kwargs.get("max_norm") is not None:
        return True
    return name.endswith("_") or bool(kwargs.get("inplace"))
