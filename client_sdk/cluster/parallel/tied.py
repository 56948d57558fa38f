"""Weights that a model uses in several places, where the places are in different pipeline stages.

Each such stage has a copy. All copies get the sum of all their gradients and take the same steps, so they stay equal.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import nn

from .gradient_norm import redistribute_gradients, to_local


@dataclass(frozen=True, slots=True)
class TiedWeight:
    """One weight, as this rank sees it.

    Attributes:
        mine: this rank's copies.
        num_copies: how many stages of the pipeline have one.
        group: the ranks of this pipeline with a copy; None if all copies are here.
        owner: the global rank that has the first copy.
    """

    local_copies: tuple[nn.Parameter, ...]
    num_copies: int
    group: dist.ProcessGroup | None
    owner: int


@dataclass(frozen=True, slots=True)
class TiedWeights:
    """All that this rank has a copy of, in the same order on every rank."""

    weights: tuple[TiedWeight, ...] = ()

    @property
    def copies(self) -> Mapping[nn.Parameter, int]:
        """In how many stages each of this rank's tied parameters is."""
        return {parameter: weight.num_copies for weight in self.weights for parameter in weight.local_copies}

    @torch.no_grad()
    def broadcast(self) -> None:
        """Set every copy to the first one, which is what the federation knows."""
        for weight in self.weights:
            first = to_local(weight.local_copies[0])
            if weight.group is not None:
                dist.broadcast(first, src=weight.owner, group=weight.group)
            for copy in weight.local_copies[1:]:
                to_local(copy).copy_(first)

    @torch.no_grad()
    def reduce_gradients(self) -> None:
        """Give every copy the sum of the gradients of all."""
        for weight in self.weights:
            for copy in weight.local_copies:
                if copy.grad is None:
                    copy.grad = torch.zeros_like(copy)
            redistribute_gradients(weight.local_copies)
            first, *others = (to_local(copy.grad) for copy in weight.local_copies if copy.grad is not None)
            for gradient in others:
                first.add_(gradient)
            if weight.group is not None:
                dist.all_reduce(first, group=weight.group)
            for gradient in others:
                gradient.copy_(first)
