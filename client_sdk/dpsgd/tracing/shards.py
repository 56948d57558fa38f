"""What the graph engine needs to know about the ranks that shard a model."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

from torch import Tensor, nn

T = TypeVar("T")


class Shards:
    """The ranks that run each trace and each pass together. This class is one process with the whole model.

    Attributes:
        rank: The index of this process among them.
    """

    is_sharded = False
    rank = 0

    def gather(self, value: T) -> list[T]:
        """Return the value of each rank."""
        return [value]

    def agree(self, obstacle: str) -> str:
        """Return the first obstacle that any rank has found, or ""."""
        return next(filter(None, self.gather(obstacle)), "")

    def differ(self, value: object) -> bool:
        """Return whether the ranks have different values."""
        first, *others = self.gather(value)
        return any(other != first for other in others)

    def get_parameters(self, model: nn.Module) -> dict[str, nn.Parameter]:
        """Return the parameters with which a forward pass computes."""
        return dict(model.named_parameters())

    def get_local(self, tensor: Tensor) -> Tensor:
        """Return the values that this rank holds."""
        return tensor

    def shard_gradient(self, _parameter: Tensor, grad: Tensor) -> Tensor:
        """Return this rank's part of a gradient that autograd has computed."""
        return grad

    def select_checked(self, grad: Tensor) -> Tensor:
        """Return the values of that part which this rank compares with a graph's."""
        return grad

    def open_trace(self) -> AbstractContextManager[None]:
        """Prepare the model for a trace."""
        return nullcontext()

    def open_pass(self, memory: dict[int, Any]) -> AbstractContextManager[dict[int, Any]]:
        """Yield the memory for one run of a program."""
        return nullcontext(memory)

    def join_readings(self, is_valid_B: Tensor, readings_BK: Tensor) -> tuple[Tensor, Tensor]:
        """Return the same results of a pass's conditions on all ranks. A reading on which they differ is NaN."""
        return is_valid_B, readings_BK
