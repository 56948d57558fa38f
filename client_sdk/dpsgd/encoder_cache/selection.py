"""Choose the frozen modules to cache, by trial passes on one example.

The choice may depend on the data, because it affects only speed and rounding.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...training.batch_types import batch_leaves, batch_structure
from ..checks.digests import UncacheableError, hash_rows
from ..model_state import ModelState
from .calls import Inputs, call_checked, intercept
from .encoders import find_frozen_parts

MIN_WEIGHTS = 100_000  # a smaller module runs about as fast as its inputs are hashed

# For each structure of arguments that an encoder is called with: whether each leaf has one row per example.
Signatures = dict[Hashable, list[bool]]


class _Call(NamedTuple):
    digests: list[bytes]
    structure: Hashable
    inputs: list[Any]  # the leaves, with shapes in place of tensors
    outputs: list[Any]


def list_candidates(parent: nn.Module) -> list[nn.Module]:
    """Return the outermost frozen submodules that are large enough, and whose inner layers have no forward hooks."""
    candidates = []
    for part in find_frozen_parts(parent):
        layers = list(part.modules())
        computing = (layer for layer in layers if not isinstance(layer, (nn.Embedding, nn.EmbeddingBag)))
        if len(layers) == 1 or sum(p.numel() for layer in computing for p in layer.parameters(False)) < MIN_WEIGHTS:
            continue
        has_hooks = any(layer._forward_hooks or layer._forward_pre_hooks for layer in layers[1:])
        candidates += list_candidates(part) if has_hooks or "forward" in vars(part) else [part]
    return candidates


def select_encoders(
    candidates: Sequence[nn.Module], run: Callable[[int, int], None], *, batched: bool
) -> dict[nn.Module, Signatures]:
    """Return the candidates that can be cached, and the submodules of the others that can.

    Args:
        candidates: The result of ``list_candidates``.
        run: ``run(size, seed)`` computes the loss of ``size`` copies of one example, and restores the model.
        batched: Whether training passes hold several examples.
    """
    if not candidates:
        return {}
    first = _record_calls(candidates, partial(run, 1, 0), 1)
    # Another seed exposes random inputs. A second size tells a batch dimension from one that merely has its length.
    again = _record_calls(first, partial(run, 1, 1), 1)
    repeatable = [module for module, calls in first.items() if again.get(module) == calls]
    if batched:
        doubled = _record_calls(repeatable, partial(run, 2, 0), 2)
        found = {module: _match_rows(first[module], calls) for module, calls in doubled.items()}
        selected = {module: signatures for module, signatures in found.items() if signatures}
    else:
        selected = {module: {} for module in repeatable}
    inner = [part for module in candidates if module not in selected for part in list_candidates(module)]
    return selected | select_encoders(inner, run, batched=batched)


def _record_calls(modules: Iterable[nn.Module], run: Callable[[], None], size: int) -> dict[nn.Module, list[_Call]]:
    """Return the calls of the modules that ``run`` calls, and always as pure functions."""
    calls: dict[nn.Module, list[_Call]] = {}
    impure = set()

    def record(module: nn.Module, inputs: Inputs) -> Any:
        try:
            output, is_pure = call_checked(module, ModelState(module, parameters=False), inputs, size)
        except UncacheableError:
            output, is_pure = module.forward(*inputs[0], **inputs[1]), False
        if is_pure:
            call = _Call(hash_rows((inputs, output)), batch_structure(inputs), _describe(inputs), _describe(output))
            calls.setdefault(module, []).append(call)
        else:
            impure.add(module)
        return output

    if handlers := {module: partial(record, module) for module in modules}:
        with intercept(handlers):
            run()
    return {module: recorded for module, recorded in calls.items() if module not in impure}


def _describe(value: Any) -> list[Any]:
    return [leaf.shape if isinstance(leaf, Tensor) else repr(leaf) for leaf in batch_leaves(value)]


def _match_rows(singles: Sequence[_Call], pairs: Sequence[_Call]) -> Signatures:
    """Compare the calls for one example and for two. Return nothing unless only leading dimensions differ."""
    signatures: Signatures = {}
    if [call.structure for call in singles] != [call.structure for call in pairs]:
        return {}
    for single, pair in zip(singles, pairs, strict=True):
        leaves = list(zip(single.inputs, pair.inputs, strict=True))
        # An absent tensor, such as the attention mask of an unpadded example, must have rows when it is present.
        batched = [one == "None" or one != two for one, two in leaves]
        expected = [_double(one) if rows else one for one, rows in zip(single.inputs, batched, strict=True)]
        is_batch_first = expected == pair.inputs != single.inputs and list(map(_double, single.outputs)) == pair.outputs
        if not is_batch_first or signatures.setdefault(single.structure, batched) != batched:
            return {}
    return signatures


def _double(leaf: Any) -> Any:
    """Return the description that a leaf with one row would have with two."""
    return torch.Size((2, *leaf[1:])) if isinstance(leaf, torch.Size) and leaf[:1] == (1,) else leaf
