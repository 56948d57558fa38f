"""Per-sample gradient clipping for DP-SGD under tensor parallelism and FSDP2.

Hooks capture a tensor-parallel layer before torch combines the ranks' outputs. Each rank adds its own shards to an
example's squared norm. Replicated parameters are counted only on TP rank 0, and partial gradients, such as those of a
sequence-parallel norm layer, are summed before squaring. One all-reduce of a [B] vector over the TP group then gives
the norms. Other replicas have different examples and do not take part.

Name suffixes give tensor shapes: B is the number of examples (``size``), and P stands for a parameter's dimensions.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Replicate, Shard

from ...dpsgd.clipper import trainable_parameters
from ...dpsgd.clipping import ClipBound, ClippedSums, clip_and_sum
from ...dpsgd.hooks import capture_gradients, upcast_half
from ...dpsgd.layer_rules import layer_gradient
from ...dpsgd.per_sample_gradients import DenseGradient, EmbeddingGradient, PerSampleGradient, ZeroGradient
from ..mesh import Mesh
from .gradient_norm import to_local


@dataclass(frozen=True, slots=True)
class ShardedClipper:
    """A ``Clipper`` for tensor-parallel or FSDP2 models. Calls are collective.

    It returns local shards of the clipped sums. Under FSDP2 they are summed over all replicas; otherwise they cover
    only this replica's examples.
    """

    model: nn.Module
    mesh: Mesh

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        """Clip each example's gradient to ``bound`` and return the sums."""
        parameters = trainable_parameters(self.model)
        per_sample = capture_gradients(self.model, losses, size, TensorParallelView(self.mesh))
        parts = {name: self._part(parameter, per_sample.get(name), size) for name, parameter in parameters.items()}
        return clip_and_sum(parameters, parts, size, bound, self._total)

    def _part(self, parameter: nn.Parameter, local: PerSampleGradient | None, size: int) -> _GradientShard:
        dim, shape = tp_shard_dim(parameter), list(parameter.shape)
        if dim is not None:
            shape[dim] = len(_chunk(shape[dim], self.mesh))
        return _GradientShard(
            local or ZeroGradient(upcast_half(to_local(parameter)).new_zeros(size), tuple(shape)),
            is_counted=dim is not None or self.mesh.rank("tp") == 0,
            replicas=self.mesh.dp_group if self.mesh.layout.shard else None,
        )

    def _total(self, squared: Tensor) -> Tensor:
        if self.mesh.layout.tp > 1:
            dist.all_reduce(squared, group=self.mesh.group("tp"))
        return squared


@dataclass(frozen=True, slots=True)
class TensorParallelView:
    """Adapter that lets the per-sample gradient hooks work on the local shards of tensor-parallel layers."""

    mesh: Mesh

    def input(self, given: Tensor) -> Tensor:
        return to_local(given)

    def gradient(self, module: nn.Module, own: str, input_B: Tensor, grad: Tensor) -> PerSampleGradient:
        """Return the per-sample gradient of the layer's parameter named ``own``, from its input and output gradient."""
        if isinstance(grad, DTensor) and any(placement.is_partial() for placement in grad.placements):
            grad = grad.redistribute(placements=[Replicate()] * len(grad.placements))
        per_sample = layer_gradient(module, own, upcast_half(input_B), upcast_half(to_local(grad)))
        parameter = module.get_parameter(own)
        if tp_shard_dim(parameter) is None:
            if isinstance(grad, DTensor) and any(placement.is_shard() for placement in grad.placements):
                full_BP = per_sample.materialise().contiguous()
                dist.all_reduce(full_BP, group=self.mesh.group("tp"))
                return DenseGradient(full_BP)
        elif isinstance(per_sample, EmbeddingGradient):
            return per_sample.slice_rows(_chunk(per_sample.num_rows, self.mesh))
        return per_sample


@dataclass(frozen=True, slots=True)
class _GradientShard:
    """This rank's part of one parameter's per-sample gradient.

    Attributes:
        local: The locally computed gradient.
        is_counted: This rank adds the part to the per-sample norms.
        replicas: The FSDP group that shards the parameter, or None if it is replicated.
    """

    local: PerSampleGradient
    is_counted: bool
    replicas: dist.ProcessGroup | None

    def materialise(self) -> Tensor:
        return self.local.materialise()

    def squared_norms(self) -> Tensor:
        squared_B = self.local.squared_norms()
        return squared_B if self.is_counted else torch.zeros_like(squared_B)

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        sums = self.local.weighted_sum(factors_B)
        return sums if self.replicas is None else _reduce_scatter(sums, self.replicas)

    def select(self, kept_B: Tensor) -> _GradientShard:
        return replace(self, local=self.local.select(kept_B))


def tp_shard_dim(parameter: Tensor) -> int | None:
    """Return the dimension along which tensor parallelism shards a parameter, or None if it does not."""
    if not isinstance(parameter, DTensor):
        return None
    axes = parameter.device_mesh.mesh_dim_names or ()
    placement = dict(zip(axes, parameter.placements, strict=True)).get("tp")
    return placement.dim if isinstance(placement, Shard) else None


def _chunk(size: int, mesh: Mesh) -> range:
    """Return this rank's indices of a TP-sharded dimension, following ``torch.chunk``."""
    chunk = -(-size // mesh.layout.tp)
    first = min(mesh.rank("tp") * chunk, size)
    return range(first, min(first + chunk, size))


def _reduce_scatter(sums: Tensor, replicas: dist.ProcessGroup) -> Tensor:
    """Sum over the replicas and return this rank's rows, matching FSDP2's sharding."""
    size, rows = dist.get_world_size(replicas), len(sums)
    chunk = -(-rows // size)
    padded = torch.cat([sums, sums.new_zeros(chunk * size - rows, *sums.shape[1:])])
    shard = torch.empty_like(padded[:chunk])
    dist.reduce_scatter(shard, list(torch.split(padded, max(1, chunk))), group=replicas)
    return shard[: max(0, rows - dist.get_rank(replicas) * chunk)]
