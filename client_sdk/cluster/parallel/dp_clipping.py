"""Sums of clipped gradients where no rank has the whole of any example's gradient.

A shared layer is seen before torch puts the ranks' outputs together. Each rank adds to an example's squared norm what
it alone holds; what all of them hold is counted by the first, and what each has only a part of, as the gradient of a
norm that works on a piece of the sequence, is put together before it is squared. One sum of a vector [B] over the
ranks that share layers gives the norms; ranks with other examples take no part in it.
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
    """A ``Clipper`` of a model whose layers are shared or whose weights are sharded; all its ranks call it together.

    Its sums are this rank's pieces of them: of sharded weights over all replicas, of others over this one's examples.
    """

    model: nn.Module
    mesh: Mesh

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        """As ``Clipper``.

        Raises:
            ConfigError: as ``captured``.
        """
        parameters = trainable_parameters(self.model)
        found = capture_gradients(self.model, losses, size, TensorParallelView(self.mesh))
        parts = {name: self._part(parameter, found.get(name), size) for name, parameter in parameters.items()}
        return clip_and_sum(parameters, parts, size, bound, self._total)

    def _part(self, parameter: nn.Parameter, here: PerSampleGradient | None, size: int) -> _Part:
        dim, shape = tp_shard_dim(parameter), list(parameter.shape)
        if dim is not None:
            shape[dim] = len(_chunk(shape[dim], self.mesh))
        return _Part(
            here or ZeroGradient(upcast_half(to_local(parameter)).new_zeros(size), tuple(shape)),
            is_counted=dim is not None or self.mesh.rank("tp") == 0,
            replicas=self.mesh.dp_group if self.mesh.layout.shard else None,
        )

    def _total(self, squared: Tensor) -> Tensor:
        if self.mesh.layout.tp > 1:
            dist.all_reduce(squared, group=self.mesh.group("tp"))
        return squared


@dataclass(frozen=True, slots=True)
class TensorParallelView:
    """A ``View`` of layers that the ranks on ``tp`` share."""

    mesh: Mesh

    def input(self, given: Tensor) -> Tensor:
        return to_local(given)

    def gradient(self, module: nn.Module, own: str, input_B: Tensor, grad: Tensor) -> PerSampleGradient:
        if isinstance(grad, DTensor) and any(placement.is_partial() for placement in grad.placements):
            grad = grad.redistribute(placements=[Replicate()] * len(grad.placements))
        found = layer_gradient(module, own, upcast_half(input_B), upcast_half(to_local(grad)))
        parameter = module.get_parameter(own)
        if tp_shard_dim(parameter) is None:
            if isinstance(grad, DTensor) and any(placement.is_shard() for placement in grad.placements):
                whole_BP = found.materialise().contiguous()
                dist.all_reduce(whole_BP, group=self.mesh.group("tp"))
                return DenseGradient(whole_BP)
        elif isinstance(found, EmbeddingGradient):
            return found.slice_rows(_chunk(found.num_rows, self.mesh))
        return found


@dataclass(frozen=True, slots=True)
class _Part:
    """A ``Gradient``: what this rank has of one parameter's.

    Attributes:
        here: as this rank computes it.
        is_counted: whether it adds to the examples' norms, or another rank does.
        replicas: those over which the parameter is sharded; None if each has it whole.
    """

    here: PerSampleGradient
    is_counted: bool
    replicas: dist.ProcessGroup | None

    def materialise(self) -> Tensor:
        return self.here.materialise()

    def squared_norms(self) -> Tensor:
        squared_B = self.here.squared_norms()
        return squared_B if self.is_counted else torch.zeros_like(squared_B)

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        sums = self.here.weighted_sum(factors_B)
        return sums if self.replicas is None else _scattered(sums, self.replicas)

    def select(self, kept_B: Tensor) -> _Part:
        return replace(self, here=self.here.select(kept_B))


def tp_shard_dim(parameter: Tensor) -> int | None:
    """Over which dimension the ranks on ``tp`` share a parameter; None if each has all that the others have."""
    if not isinstance(parameter, DTensor):
        return None
    axes = parameter.device_mesh.mesh_dim_names or ()
    placement = dict(zip(axes, parameter.placements, strict=True)).get("tp")
    return placement.dim if isinstance(placement, Shard) else None


def _chunk(size: int, mesh: Mesh) -> range:
    """What this rank has of a dimension that the ranks on ``tp`` share, as ``torch.chunk`` divides."""
    chunk = -(-size // mesh.layout.tp)
    first = min(mesh.rank("tp") * chunk, size)
    return range(first, min(first + chunk, size))


def _scattered(sums: Tensor, replicas: dist.ProcessGroup) -> Tensor:
    """This rank's rows of the sum over all replicas, as FSDP2 divides a weight."""
    size, rows = dist.get_world_size(replicas), len(sums)
    chunk = -(-rows // size)
    padded = torch.cat([sums, sums.new_zeros(chunk * size - rows, *sums.shape[1:])])
    piece = torch.empty_like(padded[:chunk])
    dist.reduce_scatter(piece, list(torch.split(padded, max(1, chunk))), group=replicas)
    return piece[: max(0, rows - dist.get_rank(replicas) * chunk)]
