"""The norm of the whole model's gradient, though no rank has all of it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.utils import get_total_norm

from ..mesh import Mesh


def local_gradients(parameters: Iterable[nn.Parameter]) -> list[Tensor]:
    """This rank's pieces of the gradients, which share their memory; those that have one."""
    with torch.no_grad():
        return [to_local(parameter.grad) for parameter in parameters if parameter.grad is not None]


def to_local(tensor: Tensor) -> Tensor:
    """This rank's piece of a tensor, which shares its memory."""
    with torch.no_grad():
        return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def redistribute_gradients(parameters: Iterable[nn.Parameter]) -> None:
    """Lay each gradient out as its parameter is. Under tensor parallelism torch leaves some as parts yet to be summed.

    A collective of the ranks that share the parameters.
    """
    with torch.no_grad():
        for parameter in parameters:
            gradient = parameter.grad
            if not isinstance(parameter, DTensor) or not isinstance(gradient, DTensor):
                continue
            if gradient.placements != parameter.placements:
                parameter.grad = gradient.redistribute(placements=parameter.placements)


def squared_norm(parameters: Iterable[nn.Parameter], mesh: Mesh, copies: Mapping[nn.Parameter, int]) -> Tensor:
    """This rank's part of the squared norm: float64 [], the parts of all ranks sum to the whole model's.

    A piece that several ranks hold is divided among them; ``copies`` says in how many stages a tied weight is.
    """
    pieces: dict[int, list[Tensor]] = defaultdict(list)
    holders = mesh.layout.dp * mesh.layout.tp
    for parameter in parameters:
        if parameter.grad is not None:
            owners = holders // _num_shards(parameter.grad) * copies.get(parameter, 1)
            pieces[owners].append(to_local(parameter.grad))
    total: Tensor | None = None
    for owners, group in pieces.items():
        part = get_total_norm(group).double().square() / owners
        total = part if total is None else total + part
    return torch.zeros((), dtype=torch.float64) if total is None else total


def _num_shards(gradient: Tensor) -> int:
    """Over how many ranks the pieces of a tensor are spread."""
    if not isinstance(gradient, DTensor):
        return 1
    shards = 1
    for size, placement in zip(gradient.device_mesh.shape, gradient.placements, strict=True):
        shards *= 1 if placement.is_replicate() else size
    return shards
