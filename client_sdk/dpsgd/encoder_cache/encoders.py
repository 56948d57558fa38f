"""Find and identify the frozen parts of a model, and keep them in evaluation mode."""

from __future__ import annotations

import weakref
from functools import partial

import torch
from torch import Tensor, nn

from ....models.frozen_base import hash_tensors
from ....models.modelfile import Model
from ..checks.digests import describe_settings, hash_batch, hash_module

MIN_WEIGHTS = 100_000  # fewer run about as fast as their inputs are hashed
_MIN_SHARE = 0.1  # of the model's weights; skipping fewer is not worth the memory


class FrozenParts:
    """The frozen layers of a model.

    Args:
        model: The model, with its weights loaded.
        base: The result of ``hash_base`` for these weights. Without it, they are hashed.

    Attributes:
        tensors: The IDs of the frozen parameters and of the frozen modules' other tensors.
        min_weights: A pass is cached only if it skips this many.
        digest: Identifies the frozen layers' weights and attributes, and the settings that the task's code can read.

    Raises:
        UncacheableError: a tensor cannot be hashed.
    """

    def __init__(self, model: nn.Module, base: bytes) -> None:
        self.model = model
        parts = find_frozen_parts(model)
        weights = {name: one for name, one in model.named_parameters() if not one.requires_grad}
        self.tensors = set(map(id, [*weights.values(), *(one for part in parts for one in list_state(part))]))
        self.min_weights = max(MIN_WEIGHTS, _MIN_SHARE * count_weights(model))
        digests = [base] if base else [hash_batch(weight.cpu()) for weight in weights.values()]
        digests += [hash_module(part, parameters=False) for part in parts]
        self.digest = hash_batch([digests, describe_settings()])


def can_cache(model: nn.Module) -> bool:
    """Return whether a model has enough frozen weights, and no compiled code that would hide its operations."""
    return count_weights(model, only_frozen=True) >= MIN_WEIGHTS and not any(map(_is_compiled, model.modules()))


def count_weights(module: nn.Module, *, only_frozen: bool = False) -> int:
    """Return the number of weights outside embeddings, which is a measure of a forward pass's work."""
    layers = (layer for layer in module.modules() if not isinstance(layer, nn.Embedding | nn.EmbeddingBag))
    weights = (weight for layer in layers for weight in layer.parameters(recurse=False))
    return sum(weight.numel() for weight in weights if not (only_frozen and weight.requires_grad))


def hash_base(model: Model) -> bytes:
    """Return a digest of a model's frozen tensors. Those of a large base are not read."""
    return hash_batch(sorted(hash_tensors(model.frozen).items()))


def _is_compiled(module: nn.Module) -> bool:
    is_wrapper = isinstance(module, torch.jit.ScriptModule) or "_orig_mod" in module._modules
    return is_wrapper or module._compiled_call_impl is not None


def list_state(model: nn.Module) -> list[Tensor]:
    """Return the buffers of a model, and its layers' other tensors that are not parameters."""
    attributes = (value for layer in model.modules() for value in vars(layer).values())
    return [*model.buffers(), *(value for value in attributes if type(value) is Tensor)]


def find_frozen_parts(module: nn.Module) -> list[nn.Module]:
    """Return the outermost submodules that have parameters, none of which is trainable."""
    parts = []
    for child in module.children():
        trainable = [parameter.requires_grad for parameter in child.parameters()]
        if any(trainable):
            parts += find_frozen_parts(child)
        elif trainable:
            parts.append(child)
    return list(dict.fromkeys(parts))


def disable_frozen_dropout(model: nn.Module) -> None:
    """Keep the frozen parts of a model in evaluation mode, even after ``model.train()``.

    This changes every example's gradient, so it depends on the model's structure alone, and never on the data or on
    whether outputs are cached.
    """
    for part in find_frozen_parts(model):
        vars(part)["train"] = partial(_enter_evaluation_mode, weakref.ref(part))  # a cycle would delay its release
        part.train()


def _enter_evaluation_mode(reference: weakref.ref[nn.Module], mode: bool = True) -> nn.Module | None:
    if (part := reference()) is not None:
        type(part).train(part, False)
        for layer in part.modules():
            if isinstance(layer, nn.RNNBase):  # cuDNN has no backward pass in evaluation mode
                layer.training, layer.dropout = mode, 0.0
    return part
