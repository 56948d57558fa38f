"""Find the frozen parts of a model, and keep them in evaluation mode."""

from __future__ import annotations

import weakref
from functools import partial

from torch import nn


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
