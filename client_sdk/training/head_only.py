"""Freeze the body of a module for a run that trains only its head."""

from __future__ import annotations

from torch import nn

from ...models.head_only import list_head_tensors

_MARK = "foedus_froze"


def train_only(module: nn.Module, head: str) -> None:
    """Freeze all layers but ``head``, or none for "". This undoes earlier calls, since builds may share parameters."""
    for name, parameter in module.named_parameters():
        if vars(parameter).pop(_MARK, False):
            parameter.requires_grad_(True)
        if head and parameter.requires_grad and name not in list_head_tensors(head):
            parameter.requires_grad_(False)
            vars(parameter)[_MARK] = True
