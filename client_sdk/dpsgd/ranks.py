"""The reductions of a DP-SGD step, which are all that differs between one process and a cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from torch import Tensor

from ...privacy.mechanisms.gaussian import fresh_secret
from .gradients.per_sample_gradients import PerSampleGradient
from .noise.buckets import Partition
from .tuning.centring import CentredLayer

T = TypeVar("T")


class Ranks:
    """The processes that take a step together. This class is a single process; a cluster's methods are collective.

    Attributes:
        num_replicas: The number of data-parallel replicas, which divide a sample among them.
        replica: The index of this process's replica.
        in_lockstep: Whether the replicas shard the weights (FSDP), and so must run the same number of passes.
        partition: The part of the noise that this process adds.
        centred_layer: The class that centres a linear layer of this model.
    """

    num_replicas = 1
    replica = 0
    in_lockstep = False
    partition = Partition()
    centred_layer = CentredLayer

    def draw_secret(self) -> bytes:
        """Return a fresh secret, which is the same in all processes."""
        return fresh_secret()

    def sum_over_replicas(self, values: Tensor) -> Tensor:
        """Add up the replicas' values in place, and return them."""
        return values

    def gather_in_lockstep(self, value: T) -> list[T]:
        """Return the value of each replica that runs in lockstep with this one."""
        return [value]

    def gather_gradients(self, gradients: Mapping[str, PerSampleGradient]) -> Mapping[str, PerSampleGradient]:
        """Return whole per-sample gradients instead of tensor-parallel shards."""
        return gradients

    def gather_sum(self, _parameter: Tensor, local: Tensor) -> Tensor:
        """Return a parameter's whole clipped sum over all replicas, given that of this process."""
        return local

    def get_shard(self, parameter: Tensor) -> Tensor:
        """Return the values of a parameter that this process holds."""
        return parameter

    def zero_values(self, _parameter: Tensor, local: Tensor, coordinates: Tensor) -> None:
        """Zero values of this process's shard ``local``, given their coordinates in the whole parameter."""
        local[coordinates.to(local.device, non_blocking=True).unbind(1)] = local.new_zeros(())

    def set_gradient(self, parameter: Tensor, local: Tensor) -> None:
        """Store the gradient of this process's shard in ``grad``."""
        parameter.grad = local.to(parameter.dtype)
