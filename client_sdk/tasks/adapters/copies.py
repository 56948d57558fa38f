"""Fresh copies of a model that the user's code has built."""

from __future__ import annotations

import copy
import gc
import weakref
from collections.abc import Callable
from types import CellType, FunctionType, MethodType
from typing import Any

from torch import nn

_COLLECT_BYTES = 64 << 20  # a collection takes longer than a smaller model is worth


def copy_module(template: nn.Module, copies: dict[int, Any] | None = None) -> nn.Module:
    """Return a deep copy on the CPU that shares nothing with the template.

    TRL and others replace ``forward`` with a closure over the original method. ``deepcopy`` does not copy closures, so
    the copy would compute with the template's weights. ``copies`` is the memo of ``deepcopy``.
    """
    if copies is None:
        copies = {}
    module = copy.deepcopy(template, copies)
    for submodule in module.modules():
        for name, value in list(vars(submodule).items()):
            if isinstance(value, (MethodType, FunctionType)):
                vars(submodule)[name] = _rebind(value, copies, depth=4)
    module.zero_grad()
    return module.cpu()


def _rebind(value: Any, copies: dict[int, Any], depth: int) -> Any:
    """Return a function or method that refers to the copied modules wherever ``value`` refers to the originals."""
    if isinstance(value, nn.Module):
        return copies.get(id(value), value)
    if isinstance(value, MethodType):
        return MethodType(_rebind(value.__func__, copies, depth), _rebind(value.__self__, copies, depth))
    if not (depth and isinstance(value, FunctionType) and value.__closure__):
        return value
    cells = tuple(_rebind_cell(cell, copies, depth - 1) for cell in value.__closure__)
    function = FunctionType(value.__code__, value.__globals__, value.__name__, value.__defaults__, cells)
    function.__kwdefaults__ = value.__kwdefaults__
    vars(function).update(vars(value))
    return function


def _rebind_cell(cell: CellType, copies: dict[int, Any], depth: int) -> CellType:
    try:
        content = cell.cell_contents
    except ValueError:  # a variable that is not assigned yet
        return cell
    rebound = _rebind(content, copies, depth)
    return cell if rebound is content else CellType(rebound)


class ModelBuilder:
    """A task's ``model``. It frees the previous large model first, which a reference cycle may keep on the GPU."""

    def __init__(self, build: Callable[[], nn.Module]) -> None:
        self._build = build
        self._previous: Callable[[], nn.Module | None] = lambda: None

    def __call__(self) -> nn.Module:
        if self._previous() is not None:
            gc.collect()
        module = self._build()
        if sum(parameter.nbytes for parameter in module.parameters()) > _COLLECT_BYTES:
            self._previous = weakref.ref(module)
        return module
