"""Random weights for a trial, whose result must depend neither on the server's weights nor on the step."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

_BLOCK = (1 << 20) + 7  # random values, which larger tensors repeat


@contextmanager
def substitute_values(
    tensors: Iterable[tuple[str, Tensor]], seed: int = 0, *, is_positive: bool = False
) -> Iterator[None]:
    """Give real tensors random values of a usual size within the block. Tensors of one shape share their memory."""
    generator = torch.Generator().manual_seed(seed)
    saved: list[tuple[Tensor, Tensor]] = []
    substitutes: dict[Hashable, Tensor] = {}
    try:
        for name, tensor in tensors:
            if type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and tensor.is_floating_point():
                is_shift = any(word in name.rpartition(".")[2] for word in ("bias", "mean"))
                key = tensor.shape, tensor.stride(), tensor.dtype, tensor.device, is_shift
                if key not in substitutes:
                    substitutes[key] = _draw_like(tensor.data, generator, is_shift=is_shift)
                    if is_positive:
                        substitutes[key].abs_()
                saved.append((tensor, tensor.data))
                tensor.data = substitutes[key]
        yield
    finally:
        for tensor, values in reversed(saved):
            tensor.data = values


def _draw_like(tensor: Tensor, generator: torch.Generator, *, is_shift: bool) -> Tensor:
    mean, deviation = (0 if is_shift else 1), 0.1
    if tensor.dim() > 1:
        mean, deviation = 0, 0.5 / math.sqrt(max(1, tensor.shape[1:].numel()))
    block = torch.empty(min(_BLOCK, tensor.numel()), dtype=torch.float32).normal_(mean, deviation, generator=generator)
    values = block.to(tensor).repeat(-(-tensor.numel() // _BLOCK))[: tensor.numel()].view(tensor.shape)
    return values if tensor.is_contiguous() else torch.empty_like(tensor).copy_(values)
