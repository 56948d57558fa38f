"""A model as a sequence of blocks: the modules whose composition is its forward."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten

from ....errors import ConfigError
from ...training.trainer import module_mode
from .proxy import ModelInputs

_CONTAINERS = (nn.ModuleList, nn.ModuleDict, nn.Sequential)
# How far the composition may be from the model itself, relative to its largest value.
_TOLERANCE = {torch.float64: 1e-10, torch.float32: 1e-4, torch.bfloat16: 5e-2, torch.float16: 1e-2}


def find_blocks(model: nn.Module, declared: Sequence[str] | None, inputs: ModelInputs) -> tuple[str, ...] | None:
    """The names of the blocks, in order; None if the model is not known to be a composition.

    Those ``declared``, else the model's children with lists, dictionaries and Sequentials of them flattened; of a model
    that only wraps another one, as peft's do, the inner one's. Either way the composition must give what the model
    gives for ``inputs``.

    Raises:
        ConfigError: a declared name is no module, or the declared composition is not the model.
    """
    if declared is None:
        names = tuple(_children(*_wrapped(model)))
        return names if names and _difference(model, names, inputs) is None else None
    modules = dict(model.named_modules())
    for name in declared:
        if name not in modules:
            raise ConfigError(f"the task's blocks name {name!r}, which is no module of its model")
    difference = _difference(model, tuple(declared), inputs)
    if difference is not None:
        raise ConfigError(
            f"the task's blocks, one after the other, are not its model: {difference}",
            hint="name in order the modules whose composition is the model's forward, leave nothing between them",
        )
    return tuple(declared)


def find_units(model: nn.Module, blocks: tuple[str, ...] | None) -> tuple[nn.Module, ...]:
    """What is gathered, computed again and seeded as one: the blocks; if none are known, lists of modules."""
    if blocks is not None:
        return tuple(model.get_submodule(name) for name in blocks)
    return tuple(child for part in model.modules() if isinstance(part, nn.ModuleList) for child in part)


def compose(modules: Sequence[Callable[..., Any]], inputs: ModelInputs) -> Any:
    """The first module on the model's inputs, each other one on what the one before gave."""
    x = modules[0](*inputs.args, **inputs.kwargs)
    for module in modules[1:]:
        x = module(*x) if isinstance(x, tuple) else module(x)
    return x


def flatten_tensors(value: Any) -> list[Tensor]:
    """Every tensor in nested tuples, lists and dictionaries, in order."""
    return [leaf for leaf in tree_flatten(value)[0] if isinstance(leaf, Tensor)]


def tolerance(dtype: torch.dtype) -> float:
    """How far, relative to the largest value, two ways to compute the same may be apart."""
    return _TOLERANCE.get(dtype, 0.0)


def find_tied_aliases(model: nn.Module) -> dict[str, str]:
    """Every other name of a tied weight, and the first one, by which the federation knows it."""
    first: dict[nn.Parameter, str] = {}
    return {
        name: first[parameter]
        for name, parameter in model.named_parameters(remove_duplicate=False)
        if first.setdefault(parameter, name) != name
    }


def _wrapped(module: nn.Module, prefix: str = "") -> tuple[nn.Module, str]:
    """The module inside those that have but one child, and what its children's names begin with."""
    children = list(module.named_children())
    if len(children) == 1 and not isinstance(module, _CONTAINERS):
        ((name, child),) = children
        if not isinstance(child, _CONTAINERS) and any(True for _ in child.children()):
            return _wrapped(child, f"{prefix}{name}.")
    return module, prefix


def _children(module: nn.Module, prefix: str = "") -> Iterator[str]:
    for name, child in module.named_children():
        if isinstance(child, _CONTAINERS):
            yield from _children(child, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}"


def _difference(model: nn.Module, names: tuple[str, ...], inputs: ModelInputs) -> str | None:
    """What tells the composition from the model, on one input, in evaluation mode; None if nothing does."""
    modules = [model.get_submodule(name) for name in names]
    try:
        with module_mode(model, training=False), torch.no_grad():
            expected = flatten_tensors(model(*inputs.args, **inputs.kwargs))
            got = flatten_tensors(compose(modules, inputs))
    except Exception as error:  # noqa: BLE001  (whatever they raise, they are no composition)
        return f"{type(error).__name__}: {str(error)[:200]}"
    if [value.shape for value in expected] != [value.shape for value in got]:
        return f"they give shapes {[tuple(v.shape) for v in got]}, it gives {[tuple(v.shape) for v in expected]}"
    for mine, its in zip(got, expected, strict=True):
        limit = tolerance(its.dtype) * float(its.abs().max()) if its.numel() else 0.0
        far = float((mine - its).abs().max()) if its.numel() else 0.0
        if not far <= limit:
            return f"they differ from it by {far:.1e}"
    return None
