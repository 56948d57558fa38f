"""Find a model's blocks: the submodules that reproduce its forward pass when applied in sequence."""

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
# Allowed difference between equivalent computations, relative to the largest output value.
_TOLERANCE = {torch.float64: 1e-10, torch.float32: 1e-4, torch.bfloat16: 5e-2, torch.float16: 1e-2}


def find_blocks(model: nn.Module, declared: Sequence[str] | None, inputs: ModelInputs) -> tuple[str, ...] | None:
    """Return the block names in order, or None if they cannot be inferred.

    Without ``declared``, the blocks are the model's children, with containers flattened and single-child wrappers (such
    as PEFT's) skipped. In both cases the blocks must reproduce the model's output for ``inputs``.

    Raises:
        ConfigError: If a declared block does not exist, or the declared blocks do not reproduce the output.
    """
    if declared is None:
        names = tuple(_children(*_unwrap(model)))
        return names if names and _compare_outputs(model, names, inputs) is None else None
    modules = dict(model.named_modules())
    for name in declared:
        if name not in modules:
            raise ConfigError(f"the task's blocks include {name!r}, which is not a submodule of its model")
    difference = _compare_outputs(model, tuple(declared), inputs)
    if difference is not None:
        raise ConfigError(
            f"the task's blocks do not reproduce its model when applied in sequence: {difference}",
            hint="list the submodules in the order that forward calls them, with no computation between them",
        )
    return tuple(declared)


def find_units(model: nn.Module, blocks: tuple[str, ...] | None) -> tuple[nn.Module, ...]:
    """Return the units for FSDP, activation checkpointing and seeding: the blocks, or else all ``ModuleList`` items."""
    if blocks is not None:
        return tuple(model.get_submodule(name) for name in blocks)
    return tuple(child for part in model.modules() if isinstance(part, nn.ModuleList) for child in part)


def compose(modules: Sequence[Callable[..., Any]], inputs: ModelInputs) -> Any:
    """Apply the modules in sequence, unpacking tuple outputs into positional arguments."""
    x = modules[0](*inputs.args, **inputs.kwargs)
    for module in modules[1:]:
        x = module(*x) if isinstance(x, tuple) else module(x)
    return x


def flatten_tensors(value: Any) -> list[Tensor]:
    """List the tensors in nested tuples, lists and dictionaries."""
    return [leaf for leaf in tree_flatten(value)[0] if isinstance(leaf, Tensor)]


def tolerance(dtype: torch.dtype) -> float:
    """Return the relative tolerance for comparing equivalent computations in ``dtype``."""
    return _TOLERANCE.get(dtype, 0.0)


def find_tied_aliases(model: nn.Module) -> dict[str, str]:
    """Map each additional name of a tied weight to its first name, which the federation uses."""
    first: dict[nn.Parameter, str] = {}
    return {
        name: first[parameter]
        for name, parameter in model.named_parameters(remove_duplicate=False)
        if first.setdefault(parameter, name) != name
    }


def _unwrap(module: nn.Module, prefix: str = "") -> tuple[nn.Module, str]:
    """Skip single-child wrappers and return the inner module with its name prefix."""
    children = list(module.named_children())
    if len(children) == 1 and not isinstance(module, _CONTAINERS):
        ((name, child),) = children
        if not isinstance(child, _CONTAINERS) and any(True for _ in child.children()):
            return _unwrap(child, f"{prefix}{name}.")
    return module, prefix


def _children(module: nn.Module, prefix: str = "") -> Iterator[str]:
    for name, child in module.named_children():
        if isinstance(child, _CONTAINERS):
            yield from _children(child, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}"


def _compare_outputs(model: nn.Module, names: tuple[str, ...], inputs: ModelInputs) -> str | None:
    """Compare the composed blocks with the model in eval mode. Describe the difference, or return None."""
    modules = [model.get_submodule(name) for name in names]
    try:
        with module_mode(model, training=False), torch.no_grad():
            expected = flatten_tensors(model(*inputs.args, **inputs.kwargs))
            got = flatten_tensors(compose(modules, inputs))
    except Exception as error:  # noqa: BLE001  (any error means that the blocks do not compose)
        return f"{type(error).__name__}: {str(error)[:200]}"
    if [value.shape for value in expected] != [value.shape for value in got]:
        return f"output shapes are {[tuple(v.shape) for v in got]}, expected {[tuple(v.shape) for v in expected]}"
    for actual, reference in zip(got, expected, strict=True):
        limit = tolerance(reference.dtype) * float(reference.abs().max()) if reference.numel() else 0.0
        distance = float((actual - reference).abs().max()) if reference.numel() else 0.0
        if not distance <= limit:
            return f"the outputs differ by {distance:.1e}"
    return None
