"""What a model costs, block by block."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Protocol


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """What one block of a model costs on each of the ranks that share it.

    Attributes:
        name: of the submodule.
        parameters: how many it has; ``trained`` of them get gradients, in ``trained_tensors`` tensors.
        forward_seconds: for one example; ``backward_seconds`` likewise.
        call_seconds: for each forward and backward pass together, however small the micro-batch.
        kept_bytes: activations of one example that wait for the backward pass.
        output_bytes: what one example hands to the next block.
        exchanges: how often tensor-parallel ranks sum ``exchanged_bytes`` for one example in a forward pass.
    """

    name: str
    parameters: float
    trained: float
    forward_seconds: float
    backward_seconds: float
    kept_bytes: float
    output_bytes: float
    call_seconds: float = 0.0
    trained_tensors: float = 0.0
    exchanges: float = 0.0
    exchanged_bytes: float = 0.0

    @property
    def seconds(self) -> float:
        """Forward and backward of one example."""
        return self.forward_seconds + self.backward_seconds


class CostModel(Protocol):
    """A sequence of blocks that tensor parallelism may divide."""

    def blocks(self, tp: int) -> Sequence[Block]:
        """The blocks as each of ``tp`` ranks has them."""
        ...

    def refusal(self, tp: int) -> str:
        """Why ``tp`` ranks cannot share its layers; "" if they can."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredModel:
    """A model whose blocks were measured whole, on one device.

    Attributes:
        measured: each block as one rank has it, with the sums that tensor parallelism would need.
        divisible: for each block which share of its work and weights tensor parallelism divides.
        degrees: over how many ranks that was found to work.
    """

    measured: tuple[Block, ...]
    divisible: tuple[float, ...]
    degrees: tuple[int, ...] = ()

    def blocks(self, tp: int) -> Sequence[Block]:
        """Each block with its divisible share divided by ``tp``."""
        return [_divided(b, tp, share) for b, share in zip(self.measured, self.divisible, strict=True)]

    def refusal(self, tp: int) -> str:
        """Why not ``tp``."""
        if tp == 1 or tp in self.degrees:
            return ""
        return "no way to share the layers gave what one process gives; the task may say one: tensor_parallel"


def _divided(block: Block, tp: int, share: float) -> Block:
    part = 1 - share + share / tp
    return replace(
        block,
        parameters=block.parameters * part,
        trained=block.trained * part,
        forward_seconds=block.forward_seconds * part,
        backward_seconds=block.backward_seconds * part,
        kept_bytes=block.kept_bytes * part,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ParameterBytes:
    """How many bytes a parameter takes where.

    Attributes:
        trained: with its gradient, its optimizer's state and any copy in a shorter format.
        frozen: without any of these.
        gathered: while the whole of a sharded block is there.
        exchanged: of its gradient between replicas.
    """

    trained: float
    frozen: float
    gathered: float
    exchanged: float


# bf16 weight 2, and where trained float32 gradient 4, master weight 4, Adam's moments 8.
MIXED_ADAM = ParameterBytes(trained=18, frozen=2, gathered=2, exchanged=4)
OPTIMIZER_SLOTS = {"sgd": 0, "momentum": 1, "adam": 2, "adamw": 2}


def parameter_bytes(
    item_bytes: int, optimizer: str, *, half: bool = False, half_exchange: bool = False
) -> ParameterBytes:
    """For weights of so many bytes each, trained by a key of ``OPTIMIZER_SLOTS``.

    With ``half``, matrices are multiplied in 16 bits from a copy of the weights; with ``half_exchange`` gradients
    travel in 16 bits.
    """
    copy = 2 if half and item_bytes > 2 else 0
    return ParameterBytes(
        trained=item_bytes * (2 + OPTIMIZER_SLOTS[optimizer]) + copy,
        frozen=item_bytes + copy,
        gathered=copy or item_bytes,
        exchanged=2 if half_exchange else item_bytes,
    )
