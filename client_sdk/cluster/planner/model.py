"""Cost model of a neural network, per block (one of the submodules that it applies in sequence)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Protocol


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """Cost of one block on each of its tensor-parallel ranks.

    Attributes:
        parameters: Number of parameters.
        trained, trained_tensors: Number of trainable parameters, and of tensors that hold them.
        forward_seconds, backward_seconds: Time per example.
        call_seconds: Fixed time per forward and backward pass.
        kept_bytes: Activations saved for the backward pass, per example.
        output_bytes: Output size per example.
        exchanges: Tensor-parallel all-reduces per forward pass, each of ``exchanged_bytes`` per example.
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
        """Forward plus backward time per example."""
        return self.forward_seconds + self.backward_seconds


class CostModel(Protocol):
    """Block costs as a function of the tensor-parallel degree."""

    def blocks(self, tp: int) -> Sequence[Block]:
        """Return the per-rank block costs at degree ``tp``."""
        ...

    def refusal(self, tp: int) -> str:
        """Return the reason why degree ``tp`` is unsupported, or "" if it is supported."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredModel:
    """A ``CostModel`` built from blocks measured on a single device.

    Attributes:
        measured: Unsharded block costs, with the all-reduces that tensor parallelism would need.
        divisible: Fraction of each block's compute and weights that tensor parallelism shards.
        degrees: Tensor-parallel degrees that passed validation.
    """

    measured: tuple[Block, ...]
    divisible: tuple[float, ...]
    degrees: tuple[int, ...] = ()

    def blocks(self, tp: int) -> Sequence[Block]:
        return [_shard_block(b, tp, share) for b, share in zip(self.measured, self.divisible, strict=True)]

    def refusal(self, tp: int) -> str:
        if tp == 1 or tp in self.degrees:
            return ""
        return "no tensor-parallel plan reproduces the single-process result; set the task's tensor_parallel"


def _shard_block(block: Block, tp: int, share: float) -> Block:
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
    """Bytes per parameter.

    Attributes:
        trained: For a trainable parameter, including its gradient, optimizer state and any half-precision copy.
        frozen: For a frozen parameter, which has no gradient or optimizer state.
        gathered: For a parameter that FSDP has all-gathered.
        exchanged: For a gradient during reduction.
    """

    trained: float
    frozen: float
    gathered: float
    exchanged: float


OPTIMIZER_SLOTS = {"sgd": 0, "momentum": 1, "adam": 2, "adamw": 2}  # state tensors per parameter


def parameter_bytes(
    item_bytes: int, optimizer: str, *, half: bool = False, half_exchange: bool = False
) -> ParameterBytes:
    """Compute the bytes per parameter for an element size and a key of ``OPTIMIZER_SLOTS``.

    ``half`` adds a 16-bit copy of the weights for mixed precision, and ``half_exchange`` reduces gradients in 16 bits.
    A trainable 16-bit parameter has a float32 master copy, gradient and optimizer state.
    """
    copy = 2 if half and item_bytes > 2 else 0
    return ParameterBytes(
        trained=max(4, item_bytes) * (2 + OPTIMIZER_SLOTS[optimizer]) + (2 if item_bytes == 2 else copy),
        frozen=item_bytes + copy,
        gathered=copy or item_bytes,
        exchanged=2 if half_exchange else item_bytes,
    )
