"""Find and identify the frozen parts of a model, and keep them in evaluation mode."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import partial
from itertools import islice, takewhile

import torch
from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd

from ....models.frozen_base import hash_tensors
from ....models.modelfile import Model
from ..checks.digests import describe_settings, hash_batch, hash_module
from ..tracing.nodes import FROZEN, TRAINED

MOST_HASHED = 4096  # values of a tensor from outside the model, such as the mean of each channel
MIN_WEIGHTS = 100_000  # fewer run about as fast as their inputs are hashed
_MIN_SHARE = 0.1  # of the model's weights; skipping fewer is not worth the memory


class FrozenParts:
    """The frozen layers of a model.

    Args:
        model: The model, with its weights loaded.
        base: The result of ``hash_base`` for these weights. Without it, they are hashed.

    Attributes:
        tensors: The frozen parameters, and the frozen modules' other tensors.
        places: The place of each in that list, by the ID of its storage.
        sources: The sources of these and of the trainable parameters, likewise.
        names: The name of each module.
        min_weights: A pass is cached only if it skips this many.
        has_encoder: Whether one frozen module has so many, or the layers before the first trainable one do.
        digest: Identifies the frozen layers' weights and attributes, and the settings that the task's code can read.

    Raises:
        UncacheableError: a tensor cannot be hashed.
    """

    def __init__(self, model: nn.Module, base: bytes) -> None:
        self.model = model
        self._parts = parts = find_frozen_parts(model)
        weights = {name: one for name, one in model.named_parameters() if not one.requires_grad}
        self.tensors = [*weights.values(), *(one for part in parts for one in list_state(part))]
        self.places = {find_storage(tensor): place for place, tensor in enumerate(self.tensors)}
        trained = (find_storage(one) for one in model.parameters() if one.requires_grad)
        self.sources = dict.fromkeys(self.places, FROZEN) | dict.fromkeys(trained, TRAINED)
        self.names = {module: name for name, module in model.named_modules()}
        self.min_weights = max(MIN_WEIGHTS, _MIN_SHARE * count_weights(model))
        first = takewhile(lambda one: not any(w.requires_grad for w in one.parameters(False)), model.modules())
        counts = sum(count_weights(one) for one in first if not one._modules), *map(count_weights, parts)
        self.has_encoder = max(counts) >= self.min_weights
        digests = [base] if base else [hash_batch(weight.cpu()) for weight in weights.values()]
        digests += [hash_module(part, parameters=False) for part in parts]
        self.digest = hash_batch([digests, describe_settings()])

    def list_encoders(self, parts: Sequence[nn.Module] | None = None) -> list[nn.Module]:
        """Return the outermost frozen modules that can be skipped as a whole, having no hooks or active dropout."""
        encoders = []
        for part in self._parts if parts is None else parts:
            is_open = type(part).forward is nn.Module.forward or "forward" in vars(part)
            for layer in islice(part.modules(), 1, None):
                is_open |= bool(layer._forward_hooks or layer._forward_pre_hooks)
                is_open |= layer.training and isinstance(layer, _DropoutNd) and layer.p > 0
            encoders += self.list_encoders(find_frozen_parts(part)) if is_open else [part]
        return list(dict.fromkeys(encoders))


def find_storage(tensor: Tensor) -> int:
    """Return the ID of a tensor's storage."""
    if type(tensor.data) is not Tensor or tensor.layout != torch.strided:  # quantised, for example
        return id(tensor)
    return int(tensor.untyped_storage()._cdata)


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
