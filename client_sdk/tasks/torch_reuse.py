"""Let a task's metrics reuse the model's output from the loss, where the result cannot differ."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from ..training.batch_types import batch_leaves, batch_structure, map_batch

MAX_RECORDED_BYTES = 256 << 20  # no further call of a batch is recorded beyond this
_NUM_CANDIDATES = 4  # recorded calls with which a call is compared; each comparison waits for the device
_LIBRARIES = ("torch.", "transformers.", "peft.", "foedus.client_sdk.")  # their hooks only shape the output
_SCALARS = (type(None), bool, int, float, str)

Call = tuple[Any, Any]  # the arguments and the output


class ModelWatch:
    """Detects and undoes changes to a model, such as a switch to training mode, a new hook or an optimizer step."""

    def __init__(self, model: object, device: torch.device) -> None:
        self._modules = list(model.modules()) if isinstance(model, nn.Module) else []
        self._device = device
        tensors = [*model.parameters(), *model.buffers()] if isinstance(model, nn.Module) else []
        self._tensors = [tensor for tensor in tensors if not tensor.is_inference()]
        self._saved: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self._copies: list[tuple[Tensor, Tensor]] = []
        self._state = self._describe()

    def save(self) -> None:
        """Copy what ``restore`` needs. Frozen parameters are left out, since they may be most of the memory."""
        self._saved = [(table, dict(table)) for module in self._modules for table in _list_tables(module)]
        own = (tensor for tensor in self._tensors if tensor.requires_grad or not isinstance(tensor, nn.Parameter))
        self._copies = [(tensor, _get_local(tensor).clone()) for tensor in own if _is_writable(tensor)]

    def restore(self) -> None:
        """Return to the state at ``save``."""
        for table, content in self._saved:
            table.update(content)
        for tensor, copy in self._copies:
            if not _is_writable(tensor):
                continue
            local = _get_local(tensor)
            if local.shape != copy.shape:
                local.data = copy
            elif _differ(local, copy):
                local.data.copy_(copy)

    def accept(self) -> bool:
        """Take the current state as the one to compare with, and return whether it has changed."""
        changed, self._state = self.has_changed(), self._describe()
        return changed

    def has_changed(self) -> bool:
        """Return whether a call of the model may now give another result. This reads no tensor's values."""
        return self._describe() != self._state

    def has_new_values(self) -> bool:
        """Return whether a saved tensor has changed, also through ``.data``, which ``has_changed`` cannot see."""
        pairs = ((_get_local(tensor), copy) for tensor, copy in self._copies if _is_writable(tensor))
        differences = [_differ(now, copy).to(self._device) for now, copy in pairs if now.shape == copy.shape]
        return bool(differences) and bool(torch.stack(differences).any())

    def _describe(self) -> list[object]:
        kind = self._device.type
        state: list[object] = [torch.is_grad_enabled(), torch.is_autocast_enabled(kind), torch.get_autocast_dtype(kind)]
        state += [tensor._version for tensor in self._tensors]
        for module in self._modules:
            state += [_summarise(value) for table in _list_tables(module) for value in table.values()]
            state += [_summarise(item) for value in vars(module).values() if type(value) is list for item in value]
        return state


class CallCache:
    """Records the loss's calls of a model, and answers an equal call of the metrics with the same output, once.

    Attributes:
        calls: The recorded calls that have not been reused.
        confirm: Turns the finding that a call can be reused into the decision to do so.
    """

    def __init__(self, watch: ModelWatch, confirm: Callable[[bool], bool] = bool) -> None:
        self.calls: list[Call] = []
        self.confirm = confirm
        self._watch = watch
        self._is_recording = self._is_running = False

    @contextmanager
    def attach(self, model: object) -> Iterator[None]:
        """Intercept ``model.forward`` in the block. A compiled model or a pipeline's proxy is left as it is."""
        original = inspect.getattr_static(type(model), "forward", None)
        if not isinstance(model, nn.Module) or not inspect.isfunction(original) or _has_own_hooks(model):
            yield
            return
        cached = vars(model).get("forward")  # the cache of frozen layers may have replaced it
        if cached is not None and not hasattr(cached, "is_cached"):
            yield
            return
        run = cached or MethodType(original, model)

        @wraps(original)  # libraries read the signature
        def forward(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if module is not model or self._is_running:  # a deep copy, or a recursive call
                return original(module, *args, **kwargs)
            self._is_running = True
            try:
                return self._answer((args, dict(sorted(kwargs.items()))), lambda: run(*args, **kwargs))
            finally:
                self._is_running = False

        vars(model)["forward"] = MethodType(forward, model)
        try:
            yield
        finally:
            vars(model).pop("forward", None)
            if cached is not None:
                vars(model)["forward"] = cached

    @contextmanager
    def record(self) -> Iterator[None]:
        """Replace ``calls`` with those of the block, or with none if the block changes the model."""
        self.calls, self._is_recording = [], True
        try:
            yield
        finally:
            self._is_recording = False
        if self._watch.accept():
            self.calls = []

    def _answer(self, arguments: Any, run: Callable[[], Any]) -> Any:
        if self._is_recording:
            size = sum(leaf.nbytes for leaf in batch_leaves(self.calls) if _is_dense(leaf))
            if size > MAX_RECORDED_BYTES or not is_plain(arguments) or self._watch.has_changed():
                return run()
            kept, output = _clone(arguments), run()  # the model and the loss may work in place
            self.calls.append((kept, _clone(output)))
            return output
        found = next((at for at, call in enumerate(self.calls[:_NUM_CANDIDATES]) if _equal(call[0], arguments)), None)
        if self.confirm(found is not None and not self._watch.has_changed()):
            return self.calls.pop(found or 0)[1]
        return run()


def is_plain(value: Any) -> bool:
    """Return whether a nested value holds only dense tensors and scalars."""
    return all(_is_dense(leaf) or type(leaf) in _SCALARS for leaf in batch_leaves(value))


def _has_own_hooks(model: Any) -> bool:
    """Return whether the task has hooked a submodule. Reuse would skip the hook, whose results the metrics may read."""
    modules = list(model.modules())[1:]
    hooks = (hook for one in modules for hook in (*one._forward_pre_hooks.values(), *one._forward_hooks.values()))
    return not all(str(getattr(getattr(hook, "func", hook), "__module__", "")).startswith(_LIBRARIES) for hook in hooks)


def _is_dense(leaf: Any) -> bool:
    return isinstance(leaf, Tensor) and leaf.layout is torch.strided and not leaf.is_nested and leaf is _get_local(leaf)


def _clone(value: Any) -> Any:
    return map_batch(lambda leaf: leaf.clone() if isinstance(leaf, Tensor) else leaf, value)


def _equal(recorded: Any, arguments: Any) -> bool:
    if batch_structure(recorded) != batch_structure(arguments) or not is_plain(arguments):
        return False
    pairs = list(zip(batch_leaves(recorded), batch_leaves(arguments), strict=True))
    if any(_describe_leaf(one) != _describe_leaf(other) for one, other in pairs):
        return False
    return all(torch.equal(one, other) for one, other in pairs if isinstance(one, Tensor))


def _describe_leaf(leaf: Any) -> object:
    return (leaf.shape, leaf.dtype, leaf.device, leaf.requires_grad) if isinstance(leaf, Tensor) else (type(leaf), leaf)


def _list_tables(module: nn.Module) -> list[dict[str, Any]]:
    """Return a module's attributes and the dicts among them, such as its parameters. Hooks may remove themselves."""
    attributes = vars(module)
    return [attributes, *(one for name, one in attributes.items() if isinstance(one, dict) and "hooks" not in name)]


def _summarise(value: object) -> object:
    if type(value) in _SCALARS:
        return value
    return _Identity(value), len(value) if isinstance(value, list | dict | set) else 0


@dataclass(slots=True, eq=False)
class _Identity:
    """Compares by ``is``, and keeps its object alive so that another cannot take its address."""

    value: object

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self.value is other.value


def _get_local(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a ``DTensor``, or any other tensor itself."""
    return getattr(tensor, "_local_tensor", tensor)


def _differ(one: Tensor, other: Tensor) -> Tensor:
    return ((one != other) & ~(one.isnan() & other.isnan())).any()


def _is_writable(tensor: Tensor) -> bool:
    """Return whether a tensor has memory for each of its values.

    FSDP frees the parameters that it has gathered, and split learning expands one value in place of remote weights.
    """
    local = _get_local(tensor)
    if local.layout is not torch.strided or local.is_meta:
        return False
    return local.untyped_storage().nbytes() >= max(1, local.nbytes)
