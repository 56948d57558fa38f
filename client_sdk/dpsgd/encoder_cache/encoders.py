"""Find and identify the frozen parts of a model, and keep them in evaluation mode."""

from __future__ import annotations

import weakref
from functools import partial

import torch
from torch import nn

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
        tensors: The names of the frozen parameters and of the frozen modules' buffers, by ID.
        buffers: The IDs of all buffers.
        encoders: The modules that can be skipped in one piece, by name.
        min_weights: A pass is cached only if it skips this many.
        digest: Identifies the frozen layers' weights and attributes, and the settings that the task's code can read.

    Raises:
        UncacheableError: a tensor cannot be hashed.
    """

    def __init__(self, model: nn.Module, base: bytes) -> None:
        self.model = model
        parts = find_frozen_parts(model)
        weights = {name: one for name, one in model.named_parameters() if not one.requires_grad}
        own = {id(buffer) for part in parts for buffer in part.buffers()}
        self._buffers = dict(model.named_buffers())  # keeps their IDs in use
        self._frozen = weights | {name: buffer for name, buffer in self._buffers.items() if id(buffer) in own}
        self._versions, self._buffers_digest = self.read_versions(), self._hash_buffers()
        self.tensors = {id(tensor): name for name, tensor in self._frozen.items()}
        self.buffers = set(map(id, self._buffers.values()))
        encoders = _list_encoders(model)
        self.encoders = {name: module for name, module in model.named_modules() if module in encoders}
        self.min_weights = max(MIN_WEIGHTS, _MIN_SHARE * count_weights(model))
        digests = [base] if base else [hash_batch(weight.cpu()) for weight in weights.values()]
        digests += [hash_module(part, parameters=False) for part in parts]
        self.digest = hash_batch([digests, describe_settings()])

    def has_changed(self, *, is_restored: bool) -> bool:
        """Return whether a frozen tensor has been written to.

        ``is_restored`` says that the caller undoes each pass's writes, or fails. Only a buffer's new values then count.
        """
        if self.read_versions() == self._versions:
            return False
        return not is_restored or self._hash_buffers() != self._buffers_digest

    def _hash_buffers(self) -> bytes:
        return hash_batch([self._frozen[name].cpu() for name in self._buffers if name in self._frozen])

    def read_versions(self) -> list[int]:
        """Return numbers that change with each write to a frozen tensor."""
        return [tensor._version for tensor in self._frozen.values() if not tensor.is_inference()]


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


def _list_encoders(parent: nn.Module) -> list[nn.Module]:
    """Return the outermost frozen modules that have several layers, none of which has a forward hook."""
    encoders = []
    for part in find_frozen_parts(parent):
        layers = list(part.modules())[1:]
        has_hooks = any(layer._forward_hooks or layer._forward_pre_hooks for layer in layers)
        if has_hooks or "forward" in vars(part) or isinstance(part, nn.ModuleList | nn.ModuleDict):
            encoders += _list_encoders(part)
        elif layers:
            encoders.append(part)
    return encoders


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
