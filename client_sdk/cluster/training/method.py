"""Training methods, which select each step's examples and compute its gradient."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Protocol

from torch import Tensor

from ...training.checkpoint import Progress
from ...training.schedule import Indices, batches
from ...training.trainer import Batches
from ..model.buffers import RunningStatistics
from ..model.micro_batches import assign_micro_batches, split_batch
from ..model.randomness import micro_seed, seed_process
from ..monitor.observe import Advice
from ..parallel.sharded import LoadedMicroBatch, ShardedModel


class ClusterMethod(Protocol):
    """Strategy for sampling batches and computing gradients. All ranks call its methods in lockstep."""

    data_seconds: float  # data loading time of the latest step

    def steps(self, start: Progress, last: int) -> Iterator[tuple[int, Indices]]:
        """Yield (step, example indices) from ``start`` up to but excluding step ``last``."""
        ...

    def differentiate(self, step: int, indices: Indices, scale: float) -> Tensor:
        """Write the gradient of ``scale`` times the loss to the parameters' cleared ``grad``.

        Returns:
            This rank's additive contribution to the unscaled mean loss, as a float64 scalar.
        """
        ...

    def clip_norm(self) -> float | None:
        """Return the per-sample clipping norm for the next step, or None without DP-SGD."""
        ...

    def apply_advice(self, advice: Advice) -> None:
        """Use the advised division of work from the next step on."""
        ...


class ClusterDescent:
    """Standard minibatch training that visits each example once per epoch. All ranks must have the same ``data``."""

    def __init__(self, model: ShardedModel, data: Batches, seed: int, micro_batch_size: int) -> None:
        self._model, self._data, self._seed, self._size = model, data, seed, micro_batch_size
        self._statistics = RunningStatistics(model.parts, model.mesh)
        self._speeds: Sequence[float] = (1.0,) * model.mesh.layout.dp
        self._once_per_step = False
        self._idle = False  # whether the latest step had no examples for this replica
        self.data_seconds = 0.0

    def steps(self, start: Progress, last: int) -> Iterator[tuple[int, Indices]]:
        """Yield batches in an order determined by the job's seed."""
        return batches(self._seed, len(self._data.examples), self._data.batch_size, start.num_steps, last)

    def differentiate(self, step: int, indices: Indices, scale: float) -> Tensor:
        """Compute the gradient and synchronise the buffers."""
        self._statistics.begin()
        loss = self._model.engine.run(self._load_micro_batches(step, indices), scale, self._once_per_step)
        self._statistics.finish(idle=self._idle)
        return loss

    def clip_norm(self) -> None:
        """Return None, since there is no per-sample clipping."""

    def apply_advice(self, advice: Advice) -> None:
        self._speeds, self._once_per_step = advice.speeds, advice.once_per_step

    def _load_micro_batches(self, step: int, indices: Indices) -> Iterator[LoadedMicroBatch]:
        """Load this replica's micro-batches lazily."""
        mesh = self._model.mesh
        self.data_seconds = 0.0
        assigned = assign_micro_batches(
            split_batch(len(indices), self._size), self._speeds, mesh.dp_rank, even=mesh.layout.shard
        )
        self._idle = not any(micro.weight for micro in assigned)
        for micro in assigned:
            began = time.perf_counter()
            # Data loading may be random, so seed it independently of the rank.
            seed_process(micro_seed(self._seed, step, micro.number, "data"), self._model.device)
            batch = self._data.batch(indices[micro.first : micro.first + micro.size].tolist())
            self.data_seconds += time.perf_counter() - began
            yield LoadedMicroBatch(batch, micro, micro_seed(self._seed, step, micro.number, "model"))
