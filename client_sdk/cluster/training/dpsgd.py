"""DP-SGD across ranks: one Poisson sample is split among the replicas, and each weight is noised once."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from ....privacy.mechanisms.gaussian import fresh_secret
from ...dpsgd.accumulator import Retry, accumulate, retry_in_parts
from ...dpsgd.checks.probe import Runner
from ...dpsgd.checks.validation import choose_path, infer_example_losses
from ...dpsgd.clipper import Clipper, trainable_parameters
from ...dpsgd.clipping import ClipBound, ClippedSums
from ...dpsgd.failures import FailureLog
from ...dpsgd.losses import Losses
from ...dpsgd.mechanism import DpSgdMechanism, GaussianNoise
from ...dpsgd.precision import ScaledClipper
from ...dpsgd.rehearsal import try_example
from ...dpsgd.sampling import MicroBatch, PoissonSampler, list_loads
from ...dpsgd.tuning.step import RoundTuning
from ...dpsgd.units import EMPTY_GROUP, UnitClipper
from ...people.identifiers import People
from ...task import DpSgdParameters
from ...tasks.huggingface.independence import clamps_in_float16
from ...tasks.torch_task import TorchTask
from ...training.batch_types import to_device
from ...training.checkpoint import Progress
from ...training.loading import Load, Prefetcher
from ...training.schedule import Indices, step_seed
from ...training.trainer import Batches, closing_steps, module_mode
from ..collective_errors import run_on_rank_0
from ..model.meta_init import build_on_meta
from ..model.randomness import seed_process
from ..monitor.observe import Advice
from ..parallel.dp_clipping import ShardedClipper
from ..parallel.dp_tuning import GatheringClipper, ShardedCentredLayer
from ..parallel.gradient_norm import to_local
from ..parallel.sharded import ShardedModel
from ..parallel.single_stage import SingleStageEngine
from .noise import partition_noise
from .step import any_rank

CPU = torch.device("cpu")


class ClusterDPSGD:
    """A ``ClusterMethod`` that divides the noisy sum of clipped per-sample gradients by the expected batch size.

    Sampling and noise derive from secrets that rank 0 draws from the operating system and broadcasts. They are redrawn
    on every start or resume and are never checkpointed. Examples, or whole people, are assigned to replicas
    round-robin, and a replica without any still takes the step. The constructor is collective.

    Args:
        model: A model without pipeline stages.
        data: The site's examples, identical on all ranks.
        seed: The job's seed, used only for randomness that need not be secret.
        terms: DP-SGD parameters that the site accepted.
        at_once: Maximum number of examples per forward pass, if the model allows batched per-sample gradients.
        people: The people of the training set. If given, they are sampled and clipped instead of examples.
        tuning: The settings of ``privacy.tune = "auto"``, which add hooks to the model.

    Raises:
        ConfigError: If the model or loss does not support DP-SGD.
    """

    def __init__(
        self,
        model: ShardedModel,
        task: TorchTask,
        data: Batches,
        seed: int,
        terms: DpSgdParameters,
        at_once: int,
        people: People | None = None,
        tuning: RoundTuning | None = None,
    ) -> None:
        self._mesh, self._data, self._seed = model.mesh, data, seed
        self._module = model.parts[0]
        self._runner = RankRunner(model)
        self._losses = infer_example_losses(Losses(task.loss, task.example_losses), partial(build_on_meta, task))
        if self._mesh.layout.shard and model.loss_scale and clamps_in_float16(self._module.modules()):
            at_once = 1  # FSDP computes in float16, whatever dtype the task has loaded
        path = choose_path(self._module, data, self._losses, at_once, self._runner)
        self._clipper, self._writes_frozen = path.build(self._module), path.writes_frozen
        self._parameters = trainable_parameters(self._module)
        self._terms, self._people, self._tuning = terms, people, tuning
        clipper = ScaledClipper(self._clipper) if model.loss_scale else self._clipper
        self._start_sampling(clipper, path.at_once or at_once, terms.sampling_probability)
        self._failures, self._is_retrying = FailureLog(), False
        self.data_seconds = 0.0
        if tuning is not None:
            tuning.centre(self._module, ShardedCentredLayer)

    def _start_sampling(self, clipper: Clipper, at_once: int, rate: float) -> None:
        """Draw fresh secrets, and prepare to clip Poisson samples at this rate."""
        self._at_once = at_once
        self._units = UnitClipper(clipper, self._people, self._parameters, at_once)
        sampling, noise = run_on_rank_0(lambda: (fresh_secret(), fresh_secret()), "drawing a secret")
        self._sampler = PoissonSampler(self._terms.num_examples, rate, sampling)
        self._mechanism = DpSgdMechanism(
            self._terms, GaussianNoise(noise), partition_noise(self._parameters, self._mesh)
        )
        self._prefetcher = Prefetcher(self._data, self._list_own_loads)

    def steps(self, start: Progress, last: int) -> Iterator[tuple[int, Indices]]:
        """Yield a Poisson sample for each step."""
        if start.clip_norm is not None:
            self._mechanism.clip_norm = start.clip_norm
        return self._prefetcher.follow((step, self._sampler.draw()) for step in range(start.num_steps, last))

    def differentiate(self, step: int, indices: Indices, _scale: float) -> Tensor:
        """Write the private gradient to ``grad``. Return 0, because the loss is not privatised.

        Raises:
            ConfigError: If the model writes state that cannot be restored.
        """
        if self._tuning is not None:
            self._tuning.refresh()
        shards = {name: to_local(parameter) for name, parameter in self._parameters.items()}
        size = sum(parameter.numel() for parameter in self._parameters.values())
        clip = partial(self._clipped_sums, step, indices, shards)
        gradients = self._mechanism.privatize(shards, size, len(indices), clip)
        for name, parameter in self._parameters.items():
            parameter.grad = torch.zeros_like(parameter)
            to_local(parameter.grad).copy_(gradients.pop(name))
        if self._tuning is not None:
            self._tuning.rescale(self._parameters)
        return torch.zeros((), dtype=torch.float64)

    def sum_sample(
        self, wrap: Callable[[Clipper], Clipper], limit: int, rate: float, outputs: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        """Return the sums over all replicas; see ``SampleSummer``. Call this after the last step."""
        clipper = GatheringClipper(wrap(self._clipper), self._parameters, self._mesh)
        self._start_sampling(clipper, min(limit, self._at_once), rate)

        def clip(part: MicroBatch, bound: ClipBound) -> ClippedSums:
            clipped = self._clip(part, bound)
            return clipped if part.size else replace(clipped, sums={})  # padding is a copy of a real example

        steps = self.steps(Progress(), 1)
        with module_mode(self._module, training=True), closing_steps(steps):
            sums, _ = self._accumulate(*next(steps), outputs, clip)
        if self._mesh.layout.dp > 1:
            _all_reduce(sums.values(), self._mesh.dp_group)
        return sums

    def try_example(self) -> bool | None:
        """Differentiate a synthetic example with the current weights. See ``rehearsal.try_example``."""
        return try_example(self._runner, self._losses, self._clipper, self._data, writes_frozen=self._writes_frozen)

    def clip_norm(self) -> float:
        """Return the clipping norm for the next step."""
        return self._mechanism.clip_norm

    def apply_advice(self, _advice: Advice) -> None:
        """Ignore advice. DP-SGD splits examples evenly, and rounded clipped sums could exceed their sensitivity."""

    def _clipped_sums(
        self, step: int, indices: Indices, shards: Mapping[str, Tensor]
    ) -> tuple[dict[str, Tensor], Tensor]:
        """Return this rank's clipped sums, and the number of gradients within the bound on all replicas.

        Under FSDP, the sums cover all replicas. Otherwise the mechanism's partition adds them up.
        """
        sums, within = self._accumulate(step, indices, shards, self._clip)
        if self._mesh.layout.dp > 1:
            dist.all_reduce(within, group=self._mesh.dp_group)
        return sums, within

    def _accumulate(
        self,
        step: int,
        indices: Indices,
        outputs: Mapping[str, Tensor],
        clip: Callable[[MicroBatch, ClipBound], ClippedSums],
    ) -> tuple[dict[str, Tensor], Tensor]:
        return accumulate(
            self._module,
            self._losses,
            outputs,
            self._parts(step, indices),
            clip,
            replace(self._mechanism.bound, groups=self._tuning.groups if self._tuning else ()),
            self._make_retry(step),
            writes_frozen=self._writes_frozen,
        )

    def _parts(self, step: int, indices: Indices) -> Iterator[MicroBatch]:
        """Yield this replica's micro-batches. Under FSDP, add empty ones until all replicas have finished."""
        groups, self.data_seconds = self._units.list_groups(self._select_own(indices)), 0.0
        groups += [EMPTY_GROUP] * (self._max_over_shards(len(groups)) - len(groups))
        loaded = self._failures.drop_unloaded(self._prefetcher.take(step, indices))
        return self._units.feed(groups, loaded, partial(self._pad, step, indices))

    def _pad(self, step: int, indices: Indices, parts: Iterator[MicroBatch]) -> Iterator[MicroBatch]:
        while True:
            began = time.perf_counter()
            part = next(parts, None)
            self.data_seconds += time.perf_counter() - began
            if not self._max_over_shards(int(part is not None)):
                return
            yield part or self._load_empty(step, indices)

    def _load_empty(self, step: int, indices: Indices) -> MicroBatch:
        examples = np.concatenate([group.examples for group in self._units.list_groups(indices[:1])])
        return replace(self._load_single(step, int(examples[0])), size=0)

    def _load_single(self, step: int, index: int) -> MicroBatch:
        return self._list_loads(step, np.array([index]))[0](self._data)[0]

    def _select_own(self, indices: Indices) -> Indices:
        return indices[self._mesh.dp_rank :: self._mesh.layout.dp]

    def _list_own_loads(self, step: int, indices: Indices) -> list[Load[list[MicroBatch]]]:
        return self._units.list_loads(self._select_own(indices), partial(self._list_loads, step))

    def _list_loads(self, step: int, indices: Indices) -> list[Load[list[MicroBatch]]]:
        secret, declared = self._mechanism.noise.secret, self._losses.example_losses is not None
        return list_loads(indices, self._at_once, secret, step_seed(self._seed, step), secret_seeds=declared)

    def _make_retry(self, step: int) -> Retry:
        if self._mesh.layout.shard:
            return partial(self._retry_together, step)
        return partial(retry_in_parts, partial(self._list_loads, step), self._data, self._failures)

    def _retry_together(self, step: int, part: MicroBatch, error: Exception) -> Iterator[MicroBatch]:
        """Repeat a pass that the FSDP replicas abandoned, with each of its examples alone on all replicas.

        Only an example's own replica counts it. An error in such a pass can have no other cause than that example.
        """
        if self._is_retrying:
            if part.size or part.error:
                self._failures.add(part, error)
            return
        own = torch.full((self._at_once,), -1)
        own[: part.size] = torch.tensor(part.members[: part.size])
        replicas = [torch.empty_like(own) for _ in range(self._mesh.layout.dp)]
        dist.all_gather(replicas, own, group=self._mesh.dp_group)
        self._is_retrying = True
        for replica, members in enumerate(replicas):
            for index in members[members >= 0].tolist():
                single = self._load_single(step, index)
                yield single if replica == self._mesh.dp_rank else replace(single, size=0)
        self._is_retrying = False

    def _max_over_shards(self, count: int) -> int:
        largest = torch.tensor(count)  # on the host, so that no GPU is waited for
        if self._mesh.layout.shard:
            dist.all_reduce(largest, dist.ReduceOp.MAX, group=self._mesh.dp_group)
        return int(largest)

    def _clip(self, part: MicroBatch, bound: ClipBound) -> ClippedSums:
        if not part.members:
            return self._units.close(bound)

        def forward() -> Tensor:  # under FSDP, only an error in here reaches the other replicas
            if part.error:
                raise ValueError(part.error)
            losses = self._runner.forward(self._losses, to_device(part.batch, self._data.device), max(1, part.size))
            return losses if part.size else losses * 0

        with self._runner.context(part.seed, self._data.device):
            return self._units.add(part, forward, bound)


class RankRunner(Runner):
    """Runs this rank's part of the model. All calls are collective."""

    def __init__(self, model: ShardedModel) -> None:
        if not isinstance(model.engine, SingleStageEngine):
            raise AssertionError("DP-SGD with a pipeline should have been rejected earlier")
        super().__init__(model.parts[0])
        self._engine, self._mesh = model.engine, model.mesh
        self.is_sharded = model.mesh.layout.tp > 1 or model.mesh.layout.shard

    def build_clipper(self, model: nn.Module) -> Clipper:
        return ShardedClipper(model, self._mesh) if self.is_sharded else super().build_clipper(model)

    @contextmanager
    def context(self, seed: int, device: torch.device) -> Iterator[None]:
        seed_process(seed, device)
        try:
            with self._engine.step_context():
                self._engine.randomness.begin(seed)
                yield
        except Exception:
            if isinstance(self.model, FSDPModule):
                with suppress(AttributeError):  # before its first forward pass, FSDP2 has no state to reset
                    self.model.reset_iter_state()
            raise
        finally:
            if isinstance(self.model, FSDPModule):
                self.model.reshard()  # the root stays gathered after a forward pass alone

    def forward(self, losses: Losses, batch: Any, size: int) -> Tensor:
        with self._engine.forward_context():
            values = self._engine.call(lambda model: losses(model, batch, size))
        return values.full_tensor() if isinstance(values, DTensor) else values

    def any(self, flag: bool) -> bool:
        return any_rank(flag, CPU)

    def sum(self, values: Tensor) -> Tensor:
        dist.all_reduce(values)
        return values


def _all_reduce(sums: Iterable[Tensor], replicas: dist.ProcessGroup) -> None:
    for work in [dist.all_reduce(value, group=replicas, async_op=True) for value in sums]:
        cast("dist.Work", work).wait()
