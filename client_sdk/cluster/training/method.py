"""How a step gets its examples and its gradient."""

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
    """The same on every rank; all call it together."""

    data_seconds: float  # waited for the examples of the latest step

    def steps(self, start: Progress, last: int) -> Iterator[tuple[int, Indices]]:
        """Those from ``start`` on, and before number ``last``, with the indices of their examples."""
        ...

    def differentiate(self, step: int, indices: Indices, scale: float) -> Tensor:
        """Leave the step's gradient, of ``scale`` times the loss, in the parameters' empty ``grad``.

        Returns:
            This rank's part of the mean loss, unscaled, float64 []; the parts of all ranks sum to it.
        """
        ...

    def clip_norm(self) -> float | None:
        """As in ``torch_trainer.Method``."""
        ...

    def apply_advice(self, advice: Advice) -> None:
        """Divide the work of further steps so."""
        ...


class ClusterDescent:
    """Plain training: the gradient of the mean loss over batches that visit every example once an epoch.

    Args:
        model: laid over the ranks.
        data: the site's examples, the same on every rank.
        seed: the job's.
        micro_batch_size: how many examples go through the model at once.
    """

    def __init__(self, model: ShardedModel, data: Batches, seed: int, micro_batch_size: int) -> None:
        self._model, self._data, self._seed, self._size = model, data, seed, micro_batch_size
        self._statistics = RunningStatistics(model.parts, model.mesh)
        self._speeds: Sequence[float] = (1.0,) * model.mesh.layout.dp
        self._once_per_step = False
        self._idle = False  # whether the latest step had no examples for this replica
        self.data_seconds = 0.0

    def steps(self, start: Progress, last: int) -> Iterator[tuple[int, Indices]]:
        """As ``Method``; a function of the job's seed."""
        return batches(self._seed, len(self._data.examples), self._data.batch_size, start.num_steps, last)

    def differentiate(self, step: int, indices: Indices, scale: float) -> Tensor:
        """As ``Method``."""
        self._statistics.begin()
        loss = self._model.engine.run(self._works(step, indices), scale, self._once_per_step)
        self._statistics.finish(idle=self._idle)
        return loss

    def clip_norm(self) -> None:
        """Nothing is clipped by example."""

    def apply_advice(self, advice: Advice) -> None:
        """As ``Method``."""
        self._speeds, self._once_per_step = advice.speeds, advice.once_per_step

    def _works(self, step: int, indices: Indices) -> Iterator[LoadedMicroBatch]:
        """This replica's part of a step."""
        mesh = self._model.mesh
        self.data_seconds = 0.0
        mine = assign_micro_batches(
            split_batch(len(indices), self._size), self._speeds, mesh.dp_rank, even=mesh.layout.shard
        )
        self._idle = not any(micro.weight for micro in mine)
        for micro in mine:
            began = time.perf_counter()
            # The site's code may draw where it loads examples: the same, whichever rank loads them.
            seed_process(micro_seed(self._seed, step, micro.number, "data"), self._model.device)
            batch = self._data.batch(indices[micro.first : micro.first + micro.size].tolist())
            self.data_seconds += time.perf_counter() - began
            yield LoadedMicroBatch(batch, micro, micro_seed(self._seed, step, micro.number, "model"))
