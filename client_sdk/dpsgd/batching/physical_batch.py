"""Find the physical batch size that fits the device, on copies of a synthetic example.

Linux kills a process that exhausts the host's memory. The search therefore counts the bytes of each pass, and tries a
larger one only if that would fit even if all of its memory grew with the number of examples.
"""

from __future__ import annotations

import logging
import math
import sys
from bisect import bisect_left
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import psutil
import torch
from torch import Tensor

from ....algorithms.private_training.automatic import MAX_BATCH_SIZE
from ....core.logs import log_event
from ....core.memory import is_out_of_memory, trim_heap
from ....errors import CannotLearn, ConfigError
from ...config.data_rules import get_data_rules
from ...config.devices.memory import free_bytes
from ...task import TrainingJob
from ...training.batch_types import batch_leaves, to_device
from ...training.loading import CPU, Batches
from ...training.rng import seed_everything
from ..checks.faults import explain_machine_fault, find_working_example
from ..checks.passes import open_passes
from ..checks.probe import spread_indices
from ..checks.synthetic import stack_copies
from ..gradients.model_state import ModelState, local_values
from ..loading.sampling import micro_batches
from ..loss.losses import Losses
from ..passes.meter import MemoryMeter
from ..paths.clipper import Clipper, SingleExampleClipper, trainable_parameters
from ..paths.clipping import ClipBound
from ..runner import Runner

log = logging.getLogger(__name__)

CPU_BATCH_SIZE = 512  # a larger physical batch loses more time to page faults than it saves in calls
_GPU_SHARE = 0.5  # of the spare memory; the rest is for longer records, kernels' workspaces and the measurement
_HOST_SHARE = 0.25  # a fragmented heap can be more than twice as large as its tensors
_NUM_READ = 16  # the examples that the clipping probe runs in a round


def choose_limit(at_once: int | None, device: torch.device) -> int:
    """Return the largest physical batch size, if memory allows it."""
    if at_once:
        return at_once
    return CPU_BATCH_SIZE if device.type == "cpu" else sys.maxsize


@dataclass(slots=True)
class BatchSearch:
    """The search for one model. On a cluster it is collective, and all ranks get the same size.

    Attributes:
        at_once: The site's upper bound on the size, if any.
        cache_bytes: The capacity of this process's encoder cache.
        local_ranks: The number of processes that share the host's memory.
        optimizer_bytes: The size of the optimizer's state in the latest round, if it is known.
        size: The result of ``run``, or None unless memory is what limits the size.
    """

    runner: Runner
    losses: Losses
    data: Batches
    job: TrainingJob
    at_once: int | None
    cache_bytes: int
    local_ranks: int = 1
    optimizer_bytes: int = 0
    size: int | None = None
    _clipper: Clipper = field(init=False)
    _forward_bytes: int = field(init=False, default=1)
    _may_be_killed: bool = field(init=False, default=False)

    def run(self, single: Any) -> None:
        """Set ``size``, given a synthetic batch of one. Raise CannotLearn if that one does not fit.

        The size suits the largest of a few examples that fits. One that does not is kept from the server, unless it
        would fail a charged round: ranks cannot skip it together, and a process that Linux kills cannot skip it at all.
        """
        for index in self._list_larger(single):
            try:
                return self._fit(self._imitate(index, single))
            except CannotLearn:
                if self.runner.is_sharded or self._may_be_killed:
                    raise
                reason = f"the training example at index {index} does not fit into memory"
                hint = "shorten it: it counts as zero"
                log_event(log, "dp_sgd_example_too_large", logging.WARNING, reason=reason, hint=hint)
        return self._fit(single)

    def _fit(self, single: Any) -> None:
        self.size = None
        runner, limit = self.runner, choose_limit(self.at_once, self.data.device)
        limit = 1 if get_data_rules().one_example_at_a_time else limit
        self._clipper = runner.build_clipper(runner.model) if runner.is_sharded else SingleExampleClipper(runner.model)
        self._search(single, limit)

    def _search(self, single: Any, limit: int) -> None:
        free = self._find_free_bytes()
        first = self._measure(single, 1)
        if first is None:
            return
        spare = free - self._count_state_bytes() - first
        if self.runner.any(spare < 0 and spare + self._find_swap_bytes() < 0):
            self._may_be_killed = self.data.device.type == "cpu" and first < math.inf  # no allocation has failed
            raise explain_machine_fault(MemoryError(f"{free / 1e6:.0f} MB are free"))
        spare -= min(self._count_optional_bytes(), spare / 2)
        share = _GPU_SHARE if self.data.device.type == "cuda" else _HOST_SHARE
        if self.runner.is_sharded and self.losses.example_losses is not None:
            size = self._grow(single, limit, first, first + share * max(0, spare), free)
        elif self.runner.is_sharded:  # its planner measures nothing, and each slot also holds an example's gradients
            size = self._agree(1 + share * max(0, spare) / max(first - self._count_gradient_bytes(), first / 8), limit)
        else:  # the planner measures each shape's passes, so this only limits the examples that are loaded together
            size = self._agree(1 + share * max(0, spare) / self._forward_bytes, limit)
        self.size = size if 1 < limit > size else None

    def _grow(self, single: Any, limit: int, peak: float, budget: float, free: float) -> int:
        """Return the largest size found whose pass stays within ``budget``. One example takes ``peak`` bytes."""
        size = 1
        per_example = 0.0
        largest_sample = self._estimate_largest_sample()
        while True:
            predicted = self._agree(size * budget / peak, limit)
            goal = min(limit, largest_sample)
            if size >= goal:
                return max(size, predicted)
            # The prediction is too low if much of the memory does not grow with the batch, as the gradient's does not.
            larger = min(max(predicted, math.ceil(1.5 * size)), goal)
            if self.runner.any(peak + per_example * (larger - size) > budget or peak * larger / size > free):
                return max(size, predicted)
            measured = self._measure(single, larger)
            if measured is None:
                return max(size, predicted)
            if measured == math.inf:
                limit = larger // 2
            elif self.runner.any(measured > budget):
                return size
            else:
                per_example = (measured - peak) / (larger - size)
                size = larger
                peak = measured

    def _measure(self, single: Any, size: int) -> float | None:
        """Return the peak bytes of a pass, infinity if it runs out of memory, or None if it fails otherwise."""
        self.data.check()
        runner, losses, device = self.runner, self.losses, self.data.device
        state = ModelState(runner.model, losses.loss, losses.example_losses)
        peak: float | None = None
        try:
            _reserved = torch.empty(self._count_state_bytes(), dtype=torch.uint8, device=device)
            with runner.context(0, device), torch.enable_grad(), MemoryMeter(device) as meter:
                self._clipper(partial(self._forward, single, size, meter), size, ClipBound(1.0))
            peak = max(1, meter.peak_bytes)
        except Exception as error:  # the clipping probe diagnoses tasks that cannot be batched
            if is_out_of_memory(error):
                if runner.is_sharded:  # the other ranks wait in a collective
                    raise
                peak = math.inf
        state.restore()
        if runner.any(peak == math.inf):
            return math.inf
        return None if runner.any(peak is None) else peak

    def _forward(self, single: Any, size: int, meter: MemoryMeter) -> Tensor:
        losses = self.runner.forward(self.losses, to_device(stack_copies([single] * size), self.data.device), size)
        self._forward_bytes = max(1, meter.peak_bytes)
        return losses

    def _list_larger(self, single: Any) -> list[int]:
        """Return the indices of those of a few examples that are larger than ``single``, the largest first."""
        indices = np.array(list(islice(spread_indices(len(self.data.examples), _NUM_READ), _NUM_READ)))
        sizes = torch.tensor([count_bytes(part.batch) for part in micro_batches(self.data, indices, 1, b"", 0)])
        excess = self.runner.sum(sizes - count_bytes(single))
        return [int(indices[place]) for place in excess.argsort(descending=True, stable=True) if excess[place] > 0]

    def _imitate(self, index: int, single: Any) -> Any:
        """Return a synthetic batch of one with the shapes of an example, or ``single`` if those fail."""
        examples: Any = self.data.examples
        largest = torch.utils.data.Subset(examples, [index])
        try:
            load = find_working_example(open_passes(self.runner, self.losses, replace(self.data, examples=largest)))
        except ConfigError as error:
            if self.runner.any(is_out_of_memory(error.__cause__ or error)):
                raise
            return single  # a malformed record counts as zero
        seed_everything(0, CPU)  # as in the trial
        return load() if load else single

    def _estimate_largest_sample(self) -> int:
        """Return the largest size worth a trial: four standard deviations above the expected Poisson sample."""
        expected = self.job.training.batch_size
        if self.job.privacy is not None and self.job.privacy.tunes("batch_size"):
            expected = MAX_BATCH_SIZE
        return min(len(self.data.examples), math.ceil(expected + 4 * math.sqrt(expected)))

    def _agree(self, size: float, limit: int) -> int:
        """Return the smallest size of any rank, rounded down, and at most ``limit``."""
        return bisect_left(range(limit), True, key=lambda below: self.runner.any(below + 1 > size))

    def _find_free_bytes(self) -> float:
        if self.data.device.type == "cuda":
            torch.cuda.empty_cache()
            return free_bytes(self.data.device)
        trim_heap()
        return free_bytes(self.data.device) / self.local_ranks

    def _find_swap_bytes(self) -> int:
        return 0 if self.data.device.type == "cuda" else int(psutil.swap_memory().free)

    def _count_gradient_bytes(self) -> int:
        shards = map(local_values, trainable_parameters(self.runner.model).values())
        return sum(shard.numel() * max(4, shard.itemsize) for shard in shards)

    def _count_state_bytes(self) -> int:
        """Return the bytes that training holds beside a pass: the step's sums, and the optimizer's state."""
        copies = 1
        if self.job.training.optimizer != "sgd":
            copies = 3
        elif self.job.training.momentum:
            copies = 2
        gradient_bytes = self._count_gradient_bytes()
        return max(copies * gradient_bytes, gradient_bytes + self.optimizer_bytes)

    def _count_optional_bytes(self) -> int:
        """Return the bytes that it may also hold: a custom optimizer's state, a person's gradient, and the cache."""
        total = 3 * self._count_gradient_bytes()
        if self.data.device.type == "cpu" and not all(one.requires_grad for one in self.runner.model.parameters()):
            total += self.cache_bytes
        return total


def count_bytes(batch: Any) -> int:
    """Return the size of the tensors in a batch."""
    return sum(leaf.numel() * leaf.itemsize for leaf in batch_leaves(batch) if isinstance(leaf, Tensor))
