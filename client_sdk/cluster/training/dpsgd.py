"""DP-SGD across ranks: one Poisson sample is split among the replicas, and each weight is noised once."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ....privacy.mechanisms.gaussian import fresh_secret
from ...dpsgd.accumulator import accumulate
from ...dpsgd.clipper import Clipper, trainable_parameters
from ...dpsgd.clipping import ClipBound, ClippedSums
from ...dpsgd.losses import Losses
from ...dpsgd.mechanism import DpSgdMechanism, GaussianNoise
from ...dpsgd.sampling import MicroBatch, PoissonSampler, micro_batches
from ...dpsgd.validation import choose_path
from ...task import DpSgdParameters
from ...tasks.torch_task import TorchTask
from ...training.checkpoint import Progress
from ...training.schedule import Indices, step_seed
from ...training.trainer import Batches
from ..collective_errors import run_on_rank_0
from ..mesh import Mesh
from ..model.randomness import seed_process
from ..monitor.observe import Advice
from ..parallel.dp_clipping import ShardedClipper, tp_shard_dim
from ..parallel.gradient_norm import to_local
from ..parallel.sharded import ShardedModel
from ..parallel.single_stage import SingleStageEngine

CPU = torch.device("cpu")


class ClusterDPSGD:
    """A ``ClusterMethod`` that divides the noisy sum of clipped per-sample gradients by the expected batch size.

    Sampling and noise derive from secrets that rank 0 draws from the operating system and broadcasts. They are redrawn
    on every start or resume and are never checkpointed. Examples are assigned to replicas round-robin, and a replica
    without examples still takes the step. The constructor is collective.

    Args:
        model: A model without pipeline stages.
        data: The site's examples, identical on all ranks.
        seed: The job's seed, used only for randomness that need not be secret.
        terms: DP-SGD parameters that the site accepted.
        at_once: Maximum number of examples per forward pass, if the model allows batched per-sample gradients.

    Raises:
        ConfigError: If the model or loss does not support DP-SGD.
    """

    def __init__(
        self, model: ShardedModel, task: TorchTask, data: Batches, seed: int, terms: DpSgdParameters, at_once: int
    ) -> None:
        if not isinstance(model.engine, SingleStageEngine):
            raise AssertionError("DP-SGD with a pipeline should have been rejected earlier")
        self._engine, self._mesh, self._data, self._seed = model.engine, model.mesh, data, seed
        self._module = model.parts[0]
        sharded = self._mesh.layout.tp > 1 or self._mesh.layout.shard
        losses = Losses(task.loss, task.example_losses)
        path = choose_path(task.fresh(), replace(data, device=CPU), losses, terms.privacy, at_once, sharded=sharded)
        limit = torch.tensor(path.at_once)
        dist.all_reduce(limit, dist.ReduceOp.MIN)  # the probe may round differently on different machines
        self._losses, self._at_once = path.losses, int(limit)
        self._clipper: Clipper = ShardedClipper(self._module, self._mesh) if sharded else path.build(self._module)
        self._parameters = trainable_parameters(self._module)
        sampling, noise = run_on_rank_0(lambda: (fresh_secret(), fresh_secret()), "drawing a secret")
        self._sampler = PoissonSampler(terms.num_examples, terms.sampling_probability, sampling)
        self._mechanism = DpSgdMechanism(terms, GaussianNoise(noise))
        self.data_seconds = 0.0

    def steps(self, start: Progress, last: int) -> Iterator[tuple[int, Indices]]:
        """Yield a Poisson sample for each step."""
        if start.clip_norm is not None:
            self._mechanism.clip_norm = start.clip_norm
        return ((step, self._sampler.draw()) for step in range(start.num_steps, last))

    def differentiate(self, step: int, indices: Indices, _scale: float) -> Tensor:
        """Write the private gradient to ``grad``. Return 0, because the loss is not privatised.

        Raises:
            ConfigError: If the model writes state that cannot be restored.
        """
        sums, within = self._clipped_sums(step, indices)
        deviation = self._mechanism.deviation(sum(parameter.numel() for parameter in self._parameters.values()))
        for name, parameter in self._parameters.items():
            shard = _shard_index(parameter, self._mesh)
            gradient = self._mechanism.gradient(sums[name], deviation, step=step, name=name, shard=shard)
            parameter.grad = torch.zeros_like(parameter)
            to_local(parameter.grad).copy_(gradient)
        self._mechanism.adapt(step, within, len(indices))
        return torch.zeros((), dtype=torch.float64)

    def clip_norm(self) -> float:
        """Return the clipping norm for the next step."""
        return self._mechanism.clip_norm

    def apply_advice(self, _advice: Advice) -> None:
        """Ignore load-balancing advice, since DP-SGD always splits examples evenly."""

    def _clipped_sums(self, step: int, indices: Indices) -> tuple[dict[str, Tensor], int]:
        """Return this rank's shards of the global clipped sums, and the number of gradients within the bound."""
        shards = {name: to_local(parameter) for name, parameter in self._parameters.items()}
        parts = self._parts(step, indices)
        sums, count = accumulate(self._module, self._losses, shards, parts, self._clip, self._mechanism.bound)
        within = torch.tensor(count, device=self._data.device)
        if self._mesh.layout.dp > 1:
            dist.all_reduce(within, group=self._mesh.dp_group)
            if not self._mesh.layout.shard:
                _all_reduce(sums.values(), self._mesh.dp_group)
        return sums, int(within)

    def _parts(self, step: int, indices: Indices) -> Iterator[MicroBatch]:
        """Yield this replica's micro-batches. Under FSDP, add empty ones until all replicas have finished."""
        share = indices[self._mesh.dp_rank :: self._mesh.layout.dp]
        seed = step_seed(self._seed, step)
        load = partial(micro_batches, self._data, limit=self._at_once, secret=self._mechanism.noise.secret, seed=seed)
        parts, self.data_seconds = load(share), 0.0
        while True:
            began = time.perf_counter()
            part = next(parts, None)
            self.data_seconds += time.perf_counter() - began
            active = torch.tensor(int(part is not None), device=self._data.device)
            if self._mesh.layout.shard:
                dist.all_reduce(active, group=self._mesh.dp_group)
            if not active:
                return
            yield part or replace(next(load(indices[:1])), size=0)

    def _clip(self, part: MicroBatch, bound: ClipBound) -> ClippedSums:
        seed_process(part.seed, self._data.device)
        with self._engine.step_context():
            self._engine.randomness.begin(part.seed)
            return self._clipper(partial(self._forward, part.batch, part.size), max(1, part.size), bound)

    def _forward(self, batch: Any, size: int) -> Tensor:
        """Return the per-example losses or their sum, or 0 for an empty part."""
        with self._engine.forward_context():
            losses = self._losses(self._engine.module, batch, max(1, size))
        full = losses.full_tensor() if isinstance(losses, DTensor) else losses
        return full if size else full * 0


def _shard_index(parameter: nn.Parameter, mesh: Mesh) -> int:
    """Return the index of this rank's shard. Ranks with the same shard get the same index, and so the same noise."""
    tensor = 0 if tp_shard_dim(parameter) is None else mesh.rank("tp")
    return tensor * mesh.layout.dp + (mesh.dp_rank if mesh.layout.shard else 0)


def _all_reduce(sums: Iterable[Tensor], replicas: dist.ProcessGroup) -> None:
    for work in [dist.all_reduce(value, group=replicas, async_op=True) for value in sums]:
        cast("dist.Work", work).wait()
