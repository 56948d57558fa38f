"""Weights, gradients and optimizer state in parts, one on each replica (FSDP2)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils._pytree import tree_map_only

from ..mesh import Mesh


def apply_fsdp(
    module: nn.Module,
    units: Iterable[nn.Module],
    mesh: Mesh,
    wire: torch.dtype | None = None,
    half: torch.dtype | None = None,
) -> None:
    """Shard each unit by itself and the rest together; what several units use is part of the rest.

    One unit after the other goes to the mesh's device and is cut there, so that the module may be larger than that.
    A unit's weights are gathered when its forward or backward pass begins, in ``half``, since copies that autocast
    makes would stay until the backward pass. All inside the module is then in half. Gradients are averaged in
    ``wire``; None: in float32 where weights are gathered in half, else in their own dtype.
    """
    reduce = wire if wire is not None or half is None else torch.float32
    policy = MixedPrecisionPolicy(param_dtype=half, reduce_dtype=reduce)
    users = Counter(p for owner in module.modules() for p in owner.parameters(recurse=False))
    for unit in units:
        parameters = list(unit.parameters())
        if parameters and all(users[parameter] == 1 for parameter in parameters):
            unit.register_forward_hook(_own_output)
            fully_shard(unit, mesh=mesh.axis("shard"), mp_policy=policy)
    # The loss, or the next stage, gets what it gets where autocast alone narrows.
    policy = MixedPrecisionPolicy(half, reduce, None if half is None else torch.float32)
    fully_shard(module, mesh=mesh.axis("shard"), mp_policy=policy)


def _own_output(_module: nn.Module, _inputs: Any, output: Any) -> Any:
    """A view is copied: were it changed in place, FSDP would not gather the unit's weights for the backward pass."""
    return tree_map_only(Tensor, lambda tensor: tensor.clone() if tensor._is_view() else tensor, output)
