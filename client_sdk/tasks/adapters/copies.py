"""Fresh copies of a model that the user's code has built."""

from __future__ import annotations

import copy
import gc
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from types import CellType, FunctionType, MethodType
from typing import Any

import torch
from torch import nn

from ....core.file_views import find_file_views, map_file
from ...training.frozen import list_mapped_buffers

_COLLECT_BYTES = 64 << 20  # a collection takes longer than a smaller model is worth


def copy_module(template: nn.Module, copies: dict[int, Any] | None = None) -> nn.Module:
    """Return a deep copy on the CPU whose changes never reach the template.

    Parameters that are views of a file are mapped again, and take no memory until they are written.

    TRL and others replace ``forward`` with a closure over the original method. ``deepcopy`` does not copy closures, so
    the copy would compute with the template's weights. ``copies`` is the memo of ``deepcopy``.
    """
    if copies is None:
        copies = {}
    plain = {name: one for name, one in template.named_parameters() if type(one) is nn.Parameter}
    copies.update(_copy_to_meta(plain) or _map_again(plain))
    module = copy.deepcopy(template, copies)
    for submodule in module.modules():
        for name, value in list(vars(submodule).items()):
            if isinstance(value, (MethodType, FunctionType)):
                vars(submodule)[name] = _rebind(value, copies, depth=4)
    module.zero_grad()
    return module.to("cpu")  # unlike cpu(), build_on_meta intercepts this


def _copy_to_meta(parameters: dict[str, nn.Parameter]) -> dict[int, nn.Parameter]:
    """Return copies without values, by the ID of their originals, if this runs in ``build_on_meta``.

    That function replaces parameters as modules register them, which ``deepcopy`` would bypass.
    """
    copies, holder = {}, nn.Module()
    for parameter in parameters.values():
        holder.register_parameter("weight", nn.Parameter(parameter.detach(), parameter.requires_grad))
        registered = holder.get_parameter("weight")
        if registered.is_meta:
            copies[id(parameter)] = registered
    return copies


def _map_again(parameters: dict[str, nn.Parameter]) -> dict[int, nn.Parameter]:
    """Return copy-on-write copies of the parameters that are unmodified views of files, by their originals' IDs."""
    copies, map_once = {}, cache(map_file)
    views = find_file_views(list_mapped_buffers({name: one for name, one in parameters.items() if one.numel()}))
    end = (0, 0)
    for name, view in sorted(views.items(), key=lambda item: (item[1].inode, item[1].offset)):
        if (view.inode, view.offset) < end:
            continue  # two parameters from one range, as of a student and its teacher, must not share memory
        parameter = parameters[name]
        end = view.inode, view.offset + parameter.nbytes
        with suppress(OSError):  # the file has been deleted or replaced
            content = map_once(view.path, view.inode)
            values = torch.frombuffer(content, dtype=parameter.dtype, count=parameter.numel(), offset=view.offset)
            copies[id(parameter)] = nn.Parameter(values.view(parameter.shape), parameter.requires_grad)
    return copies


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
