"""Mixed precision: autocast, and float32 master copies of half-precision parameters (Micikevicius et al. 2018)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from ..config.cluster import Precision
from .conversion import HALF

AUTOCAST_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


def autocast(precision: Precision, device: torch.device) -> AbstractContextManager[Any]:
    """Return the context for a forward pass. Weights keep their dtype."""
    return nullcontext() if precision == "as-built" else torch.autocast(device.type, AUTOCAST_DTYPES[precision])


def needs_loss_scale(precision: Precision, module: nn.Module) -> bool:
    """Return whether the backward pass runs in float16, in which small gradients underflow."""
    return precision == "fp16" or any(parameter.dtype == torch.float16 for parameter in module.parameters())


class MasterWeights:
    """The tensors that the optimizer updates in place of a module's trainable parameters.

    A half-precision parameter gets a float32 copy, because bfloat16 rounds away any step below 0.2% of the weight.
    Other parameters are their own masters.

    Args:
        parameters: Trainable parameters, which may be DTensors.
        copy_all: Copy every parameter. An optimizer then has no access to the tensors of the backward pass.
    """

    def __init__(self, parameters: Iterable[nn.Parameter] = (), *, copy_all: bool = False) -> None:
        self.copies: dict[Tensor, nn.Parameter] = {
            parameter: nn.Parameter(
                parameter.detach().to(torch.promote_types(parameter.dtype, torch.float32), copy=True)
            )
            for parameter in parameters
            if copy_all or parameter.dtype in HALF
        }

    def of(self, parameter: nn.Parameter) -> nn.Parameter:
        """Return a parameter's master."""
        return self.copies.get(parameter, parameter)

    @torch.no_grad()
    def collect_gradients(self) -> None:
        """Move the parameters' gradients to their copies, adding them to any that are there."""
        for parameter, master in self.copies.items():
            if parameter.grad is not None:
                gradient, parameter.grad = parameter.grad, None
                master.grad = gradient.to(master.dtype) if master.grad is None else master.grad.add_(gradient)

    @torch.no_grad()
    def publish(self) -> None:
        """Round the copies into the parameters."""
        for parameter, master in self.copies.items():
            parameter.copy_(master)


def snapshot_buffers(modules: Iterable[nn.Module]) -> Callable[[], None]:
    """Return a function that restores the modules' buffers, so that a repeated step updates them only once."""
    saved = [
        (owner, name, buffer, buffer.clone())
        for module in modules
        for owner in module.modules()
        for name, buffer in owner.named_buffers(recurse=False)
    ]

    def restore() -> None:
        for owner, name, buffer, values in saved:
            if not torch.equal(buffer, values):  # an expanded buffer cannot be written
                buffer.detach().copy_(values)
            setattr(owner, name, buffer)

    return restore
