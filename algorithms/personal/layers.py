"""Find the normalisation layers and the head of a task's model. The modules are inspected without importing torch."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Any, Literal

from ...core.name_lookup import nearest
from ...core.trials import suppress_rejection
from ...errors import ConfigError
from ...models.layout import Layout, Role, names

Normalisation = Literal["batch", "instance", "layer", "group", "rms"]

# Matched against the names of a module's class and its bases, because libraries define classes such as LlamaRMSNorm,
# T5LayerNorm and FrozenBatchNorm2d that do not derive from PyTorch's.
_CLASSES: dict[Normalisation, re.Pattern[str]] = {
    "batch": re.compile(r"BatchNorm(\dd)?$"),
    "instance": re.compile(r"InstanceNorm(\dd)?$"),
    "layer": re.compile(r"LayerNorm(\d[dD])?$"),
    "group": re.compile(r"GroupNorm$"),
    "rms": re.compile(r"(RMS|Rms)Norm(Gated|\dd)?$"),
}
_BIASES = ("bias", "intercept", "b")


def find_provider(task: Any, method: str) -> Any:
    """Return the task, or the one that it wraps in its ``task`` attribute, that has a method; or None."""
    while task is not None and not hasattr(task, method):
        task = inner if (inner := getattr(task, "task", None)) is not task else None
    return task


def list_exchanged(layout: Layout) -> list[str]:
    """Return the names of the tensors that are not frozen."""
    return [tensor.name for tensor in layout.tensors if tensor.role is not Role.FROZEN]


def match_patterns(layout: Layout, patterns: Iterable[str]) -> list[str]:
    """Return the tensors that the patterns name, directly or through a module, with any prefix before a dot.

    Raises:
        ConfigError: A pattern matches no tensor, or only frozen ones.
    """
    exchanged, found = list_exchanged(layout), set[str]()
    for pattern in patterns:
        if not (matched := _match(exchanged, pattern)):
            frozen = _match(names(layout.of(Role.FROZEN)), pattern)
            modules = dict.fromkeys(name.rpartition(".")[0] or name for name in exchanged)
            raise ConfigError(
                f"algorithm.head has the pattern {pattern!r}, which matches "
                + (f"only frozen tensors, such as {frozen[0]!r}" if frozen else "no tensor of the model"),
                hint="make them trainable in the task" if frozen else nearest(pattern, modules),
            )
        found.update(matched)
    return [name for name in exchanged if name in found]


def find_normalisation(module: Any, kinds: Collection[Normalisation]) -> list[str]:
    """Return the tensors of a PyTorch module's normalisation layers, including frozen ones."""
    layers = (
        layer
        for layer in module.modules()
        if any(_CLASSES[kind].search(base.__name__) for base in type(layer).__mro__ for kind in kinds)
    )
    return _name_tensors(module, layers)


def find_head(task: Any, layout: Layout) -> list[str]:
    """Return the tensors of the output layers, or only their bias if the model trains no other layer.

    Raises:
        ConfigError: The head cannot be identified, or is frozen.
    """
    if (provider := find_provider(task, "list_head")) is not None:
        return list(provider.list_head(layout))
    trainable = names(layout.of(Role.TRAINABLE))
    if (provider := find_provider(task, "fresh")) is not None:
        head = _find_torch_head(provider)
    elif len(trainable) == 2 and _list_biases(trainable):  # a linear model
        head = list(trainable)
    else:
        raise ConfigError(
            f"task {task.name!r} is not a PyTorch task, so its head cannot be found",
            hint=f'name its tensors in the plan, such as algorithm.head = ["{trainable[-1]}"]',
        )
    if not set(head) & set(trainable):
        raise ConfigError(
            f"the head of task {task.name!r} is frozen or tied to the input embeddings",
            hint="make it trainable (with peft, add it to modules_to_save), name other layers in algorithm.head, or "
            'use algorithm "ditto"',
        )
    head = [name for name in list_exchanged(layout) if name in head]
    return (_list_biases(head)[-1:] or head) if set(trainable) <= set(head) else head


def _find_torch_head(task: Any) -> list[str]:
    module = task.fresh()
    pretrained = _find_pretrained_with_head(module)
    if pretrained is not None:
        body = set(pretrained.base_model.modules())
        layers = [layer for layer in pretrained.modules() if layer not in body]
        return _name_tensors(module, layers, excluded=pretrained.base_model.parameters())
    layers = _list_layers(module)
    loose = [name for name, one in module.named_parameters(recurse=False) if one.requires_grad and one.ndim == 2]
    if not layers or (loose and layers != [module]):
        raise ConfigError(
            f"the head of task {task.name!r} cannot be found"
            + (f": the matrix {loose[0]!r} belongs to no layer" if loose else ""),
            hint="name its modules or tensors in algorithm.head",
        )
    last = _find_last_called(task, module, layers) or layers[-1]
    tied = (one for layer in layers if layer is not last for one in layer.parameters(recurse=False))
    return _name_tensors(module, last.modules(), excluded=tied)


def _find_pretrained_with_head(module: Any) -> Any:
    """Return the transformers model with a head of its own, if the module adds only adapters or prompts to it."""
    if "transformers" not in sys.modules:
        return None
    kind = sys.modules["transformers"].PreTrainedModel
    found = next((inner for inner in module.modules() if isinstance(inner, kind)), None)
    if found is None or found.base_model is found:
        return None
    inside = set(found.parameters())
    added = (name for name, one in module.named_parameters() if one.requires_grad and one not in inside)
    return found if all("prompt_encoder" in name for name in added) else None


def _list_layers(module: Any) -> list[Any]:
    """Return the submodules that own a matrix or kernel. A peft or parametrised layer counts as one."""
    owns = any(one.ndim > 1 for one in module.parameters(recurse=False))
    if hasattr(module, "base_layer") or hasattr(module, "original_module") or hasattr(module, "parametrizations"):
        return [module]
    inner = [layer for child in module.children() for layer in _list_layers(child)]
    return inner or ([module] if owns else [])


def _find_last_called(task: Any, module: Any, layers: Sequence[Any]) -> Any:
    """Return the layer that a forward pass calls last, or None if the pass fails.

    The batch is zeroed, so that the choice does not depend on the site's records.
    """
    called: list[Any] = []
    for layer in layers:
        layer.register_forward_hook(lambda layer, *_: called.append(layer))
    with suppress_rejection():
        task.run_on_zeros(module.eval())
        return called[-1]
    return None


def _name_tensors(module: Any, layers: Iterable[Any], excluded: Iterable[Any] = ()) -> list[str]:
    """Return the names in ``module`` of the layers' own parameters and buffers."""
    own = {one for layer in layers for one in (*layer.parameters(recurse=False), *layer.buffers(recurse=False))}
    own -= set(excluded)
    return [name for name, tensor in (*module.named_parameters(), *module.named_buffers()) if tensor in own]


def _match(tensors: Iterable[str], pattern: str) -> list[str]:
    """Match from the start of the names, and only if that finds nothing, after any prefix."""
    tensors = list(tensors)
    for form in (pattern, f"*.{pattern}"):
        if found := [name for name in tensors if fnmatchcase(name, form) or fnmatchcase(name, f"{form}.*")]:
            return found
    return []


def _list_biases(tensors: Iterable[str]) -> list[str]:
    return [name for name in tensors if name.rpartition(".")[2].rstrip("_") in _BIASES]
