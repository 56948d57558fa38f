"""Collate a dataset's examples into batches, in this process or ahead of time in ``DataLoader`` workers."""

from __future__ import annotations

import copy
import itertools
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Generic, Protocol, TypeVar

import numpy as np
import torch

from ...algorithms.auto_schedule import AutomaticTraining
from ..task import TrainingJob, no_check
from .batch_types import batch_leaves, to_device
from .examples import BatchedReads, read_examples
from .order import Draw, Order, ReadyBatch, StepPlan, Steps, length_of, plan_own_order
from .rng import HostRandomState, isolated_randomness, seed_everything
from .schedule import batches, planned_steps, step_seed
from .workers import WorkerOptions, iterate_in_worker, map_in_workers

T = TypeVar("T")
Collate = Callable[[list[Any]], Any]

CPU = torch.device("cpu")


class Examples(Protocol):
    """A torch ``Dataset`` with a length, or any sequence."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


@dataclass(frozen=True, slots=True)
class Batches:
    """A re-iterable, unshuffled loader of batches on ``device``.

    Attributes:
        examples: The dataset. It is a stream if ``order`` says so.
        batch_size: Examples per batch.
        collate: Merges a list of examples into a batch.
        device: Device of the batches.
        check: Runs before each batch, and raises to cancel.
        workers: Settings of the ``DataLoader`` workers.
        order: The task's own sampler or stream, if it has one.
        batched_reads: When to use the dataset's ``__getitems__``, which may let examples affect each other.
        share: The batches that iteration yields, such as those of one replica.
    """

    examples: Examples
    batch_size: int
    collate: Collate
    device: torch.device
    check: Callable[[], None] = no_check
    workers: WorkerOptions = WorkerOptions()  # noqa: RUF009  (frozen)
    order: Order | None = None
    batched_reads: BatchedReads = "lists"
    share: slice = field(default_factory=lambda: slice(None))

    def __len__(self) -> int:
        if self.order is None:
            return -(-len(self.examples) // self.batch_size)
        if not self.order.batched and length_of(self.order.source) is None:
            raise TypeError("these batches come from a stream, which has no length")  # list() expects a TypeError
        return sum(1 for _ in self.draws())

    def __iter__(self) -> Iterator[Any]:
        return (batch for batch, _ in self.with_sizes())

    @property
    def is_stream(self) -> bool:
        """Whether the examples can only be read in order."""
        return self.order is not None and self.order.is_stream

    def batch(self, indices: Sequence[int]) -> Any:
        """Collate the examples at ``indices`` and move the batch to the device."""
        return to_device(self.load(indices), self.device)

    def load(self, draw: Draw) -> Any:
        """Collate the examples of a draw, without moving them."""
        if isinstance(draw, ReadyBatch):
            return draw.batch
        keys = draw.tolist() if isinstance(draw, (np.ndarray, torch.Tensor)) else list(draw)
        examples = keys if self.is_stream else read_examples(self.examples, keys, self.batched_reads)
        try:
            return self.collate(examples)
        except Exception as error:
            error.add_note("while collating" + ("" if self.is_stream else f" the examples at indices {keys}"))
            raise

    def draws(self) -> Iterator[Draw]:
        """Yield the draws of one unshuffled pass."""
        if self.order is not None:
            return self.order.read_epoch(self.batch_size, 0, 0)
        indices = range(len(self.examples))
        return (indices[start : start + self.batch_size] for start in indices[:: self.batch_size])

    def with_sizes(self) -> Iterator[tuple[Any, int]]:
        """Yield each batch with its number of examples.

        A pass draws one seed from torch's generator, and derives a seed for each batch from it. Random transforms
        therefore differ between passes, but do not depend on the workers or on ``share``.
        """
        seed, draws = int(torch.randint(1 << 62, (), device=CPU)), self.draws()
        if self.workers.num_workers and self.is_stream:
            draws = iterate_in_worker(self.for_workers().draws, self.examples, self.workers)
        own = itertools.islice(enumerate(draws), self.share.start, self.share.stop, self.share.step)
        loads = (partial(_load_isolated, draw, step_seed(seed, number)) for number, draw in own)
        if self.workers.num_workers and not self.is_stream:
            results = map_in_workers(loads, self.for_workers(), self.examples, self.workers)
        else:
            results = (load(self) for load in loads)
        with closing(results):
            for batch, size in results:
                self.check()
                yield to_device(batch, self.device), size

    def plan(self, job: TrainingJob) -> StepPlan:
        """Plan the steps of a round."""
        if self.order is None:
            count, size = len(self.examples), self.batch_size
            last = planned_steps(job.training, count)
            return StepPlan(last, count, lambda first: batches(job.seed, count, size, first, last))
        plan = plan_own_order(self.order, job, self.check)
        if not self.is_stream:  # a sampler that repeats examples adds no weight
            return replace(plan, num_examples=min(plan.num_examples, length_of(self.examples) or plan.num_examples))
        if not self.workers.num_workers:
            return plan

        def read_ahead(first: int) -> Steps:
            start = partial(plan.steps, first, check=no_check)  # type: ignore[call-arg]  # a worker cannot report
            return iterate_in_worker(start, self.examples, self.workers)

        return replace(plan, steps=read_ahead)

    def for_workers(self) -> Batches:
        """Return a copy without the parts that only work in this process."""
        order = self.order if self.is_stream else None
        return replace(self, device=CPU, check=no_check, workers=WorkerOptions(), order=order)


def collate_copies(collate: Collate, examples: Sequence[Any]) -> Any:
    """Collate examples that will be used again. Collate functions often remove keys from their arguments."""
    return collate([copy.copy(example) if isinstance(example, (Mapping, list)) else example for example in examples])


def _load_isolated(draw: Draw, seed: int, data: Batches) -> tuple[Any, int]:
    with isolated_randomness(seed, CPU):
        return data.load(draw), len(draw)


def load_seeded(draw: Draw, seed: int, data: Batches) -> tuple[Any, HostRandomState]:
    """Seed the global generators and collate a draw. Return the batch and the generators' state after it."""
    seed_everything(seed, data.device)
    return data.load(draw), HostRandomState.capture()


Load = Callable[[Batches], T]


class Prefetcher(Generic[T]):
    """Runs the loads of the coming steps in ``DataLoader`` workers. Without workers, see ``load_ahead``.

    Args:
        data: The argument of every load.
        list_loads: ``list_loads(step, draw)`` returns a step's loads. Each must be picklable and seed the generators
            that it uses, so that its result does not depend on the process.
    """

    def __init__(self, data: Batches, list_loads: Callable[[int, Draw], Sequence[Load[T]]]) -> None:
        self._data, self._list_loads = data, list_loads
        self._later: Steps | None = None
        self._results: Generator[T, None, None] | None = None
        self._ahead: deque[T] = deque()  # the first results of the next step

    def follow(self, steps: Steps) -> Generator[tuple[int, Draw], None, None]:
        """Yield ``steps``, for each of which the caller exhausts ``take`` once. Closing this stops the workers."""
        self._later = steps
        try:
            while (following := next(self._later, None)) is not None:
                yield following
        finally:
            self.discard()
            self._later = None

    def take(self, step: int, draw: Draw) -> Iterator[T]:
        """Yield the results of a step's loads."""
        data, loads = self._data, self._list_loads(step, draw)
        if self._later is None or not data.workers.num_workers or data.is_stream:  # a stream has its own worker
            ahead, self._ahead = self._ahead, deque()
            return (ahead.popleft() if ahead else load(data) for load in loads)
        if self._results is None:
            self._later, steps = itertools.tee(self._later)
            calls: Iterable[Load[T]] = itertools.chain(loads, (c for later in steps for c in self._list_loads(*later)))
            self._results = map_in_workers(calls, data.for_workers(), data.examples, data.workers)
        return itertools.islice(self._results, len(loads))

    def load_ahead(self, max_bytes: int) -> None:
        """Run the next step's first loads now, while a GPU works on this one. With workers or on a CPU, do nothing.

        Call this after launching a step's last pass, and before waiting for it. A thread would draw from the step's
        generators, and break datasets that are bound to their own thread, as an SQLite connection is.

        Args:
            max_bytes: No further load runs once the results' tensors have this size, or if their size is unknown.
        """
        data = self._data
        if self._later is None or self._ahead or data.device.type == "cpu" or data.workers.num_workers:
            return
        self._later, steps = itertools.tee(self._later)
        following = next(steps, None)
        with isolated_randomness(0, data.device), suppress(Exception):  # ``take`` repeats a load that raises
            for load in self._list_loads(*following) if following else ():
                self._ahead.append(result := load(data))
                size = sum(leaf.numel() * leaf.itemsize for leaf in batch_leaves(result) if torch.is_tensor(leaf))
                if not size or (max_bytes := max_bytes - size) <= 0:
                    return

    def discard(self) -> None:
        """Stop the workers and drop their results. Call this between steps when ``list_loads`` has changed."""
        self._ahead.clear()
        if self._results is not None:
            self._results.close()
            self._results = None


def avoid_single_example(data: Batches, job: TrainingJob, micro_batch_size: int | None) -> tuple[Batches, TrainingJob]:
    """Under the automatic schedule, adjust the batch size until no forward pass gets a single example."""
    training = job.training
    if not isinstance(training, AutomaticTraining) or not training.avoids_single_example:
        return data, job
    count = length_of(data.examples) or 0
    first = training.batch_size
    is_own = training.states("batch_size")  # the task's own size may be all that fits into memory
    for size in range(first, first // 2, -1) if is_own else range(first, 2 * first):
        batch_sizes = min(size, count), count % size
        if all(one % (micro_batch_size or size) != 1 for one in batch_sizes):
            job = replace(job, training=training.model_copy(update={"batch_size": size}))
            return replace(data, batch_size=size), job
    return data, job
