"""Supply one replica with the micro-batches of its share of a Poisson sample."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice

import numpy as np

from ...training.loading import Batches, Load, Prefetcher
from ...training.schedule import Indices, step_seed
from ..loading.failures import FailureLog
from ..loading.sampling import MicroBatch, PoissonSampler, list_loads
from ..ranks import Ranks
from ..units import EMPTY_GROUP, UnitClipper
from ..vmap.group import DivergenceError, divide_group
from .merging import merge_parts
from .padding import Padding

CHECK_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Share:
    """The assignment of sampled units to this replica, and the seeds with which it loads their examples.

    Attributes:
        units: Groups the examples by privacy unit.
        ranks: The processes that divide the sample.
        secret: The secret from which the seeds derive.
        seed: The job's public seed.
        secret_seeds: See ``micro_batches``.
        is_fixed: Whether a unit always goes to the same replica, whose cache then holds it and whose device rounds it
            alike. Otherwise the sample is divided evenly. All ranks must agree, or a unit could count twice.
        vmap: See ``micro_batches``.
        pieces: The number of workers that load a physical batch together.
        padding: Pads sequences, if the task may have any.
    """

    units: UnitClipper
    ranks: Ranks
    secret: bytes = field(repr=False)
    seed: int
    secret_seeds: bool
    is_fixed: bool
    vmap: bool
    pieces: int = 1
    padding: Padding | None = None

    def select(self, sample: Indices) -> Indices:
        """Return this replica's units."""
        if self.is_fixed:
            return np.extract(sample % self.ranks.num_replicas == self.ranks.replica, sample)
        return sample[self.ranks.replica :: self.ranks.num_replicas]

    def list_own_loads(self, step: int, sample: Indices) -> list[Load[list[MicroBatch]]]:
        """Return the loads of this replica's units."""
        return self.units.list_loads(self.select(sample), partial(self.list_loads, step, pieces=self.pieces))

    def list_loads(self, step: int, examples: Indices, pieces: int = 1) -> list[Load[list[MicroBatch]]]:
        """Return the loads of some examples, ``pieces`` for each physical batch."""
        options = {"secret_seeds": self.secret_seeds, "vmap": self.vmap, "outlines": self.padding is not None}
        return list_loads(examples, self.units.limit, self.secret, step_seed(self.seed, step), pieces, **options)


class Feed:
    """Draws Poisson samples, loads this replica's micro-batches, and divides those that raise.

    Replicas in lockstep also get padding: a micro-batch of size 0, which is run but not counted.

    Attributes:
        units: Clips the micro-batches.
        data_seconds: The time that the latest sample took to load.
    """

    def __init__(self, data: Batches, share: Share) -> None:
        self._data, self._share, self._ranks, self.units = data, share, share.ranks, share.units
        self._prefetcher = Prefetcher(data, share.list_own_loads)
        self._failures = FailureLog()
        self._shared_errors: list[Exception] | None = None  # of the pass that all replicas run on one example
        self.data_seconds = 0.0

    def draw_samples(self, num_units: int, rate: float, steps: range) -> Iterator[tuple[int, Indices]]:
        """Yield each step with its Poisson sample, which is the same on all ranks. Closing this stops the workers."""
        sampler = PoissonSampler(num_units, rate, self._ranks.draw_secret())
        return self._prefetcher.follow((step, sampler.draw()) for step in steps)

    def load(self, step: int, sample: Indices) -> Iterator[MicroBatch]:
        """Yield this replica's micro-batches. A long step reports progress, and can be cancelled."""
        self.data_seconds, checked = 0.0, time.monotonic()
        groups = self.units.list_groups(self._share.select(sample))
        groups += [EMPTY_GROUP] * (self._ranks.max_in_lockstep(len(groups)) - len(groups))
        loaded = self._merge(self._prefetcher.take(step, sample), self._share.pieces)
        pad = partial(self._pad, load_padding=partial(self._load_padding, step, sample))
        for part in self.units.feed(groups, loaded, pad):
            if time.monotonic() - checked >= CHECK_SECONDS:
                self._data.check()
                checked = time.monotonic()
            yield part

    def retry(self, step: int, part: MicroBatch, error: Exception) -> Iterator[MicroBatch]:
        """Yield smaller micro-batches with the examples of one that raised. A single example is logged and dropped.

        The examples are loaded again, because the failed pass may have changed its input.
        """
        if self._ranks.in_lockstep:
            return self._retry_together(step, part, error)
        return self._retry_alone(step, part, error)

    def _retry_alone(self, step: int, part: MicroBatch, error: Exception) -> Iterator[MicroBatch]:
        if part.size == 1:
            if part.seeds:  # an example leaves vmap only if it fails there alone, so no other example has a say
                # In a merged stack, it may carry another example's strings, which only vmap hides.
                yield from (replace(single, seeds=()) for single in self._load_groups(step, [part.members]))
            else:
                self._failures.add(part, error)
            return
        yield from self._load_groups(step, divide_group(part.members, error))

    def _load_groups(self, step: int, groups: Iterable[Sequence[int]]) -> Iterator[MicroBatch]:
        for chunk in map(np.array, groups):
            for parts in self._merge((load(self._data) for load in self._share.list_loads(step, chunk)), 1):
                yield from parts

    def _merge(self, results: Iterator[list[MicroBatch]], pieces: int) -> Iterator[list[MicroBatch]]:
        """Yield the micro-batches of each physical batch, without the examples that could not be loaded."""
        loaded, padding = self._failures.drop_unloaded(results), self._share.padding
        for first in loaded:
            parts = [*first, *chain.from_iterable(islice(loaded, pieces - 1))]
            yield parts if pieces == 1 and padding is None else list(merge_parts(parts, padding, self.units.limit))

    def _retry_together(self, step: int, part: MicroBatch, error: Exception) -> Iterator[MicroBatch]:
        """Repeat a pass that the replicas have abandoned."""
        if self._shared_errors is not None:
            self._shared_errors.append(error)
        elif self._ranks.max_in_lockstep(int(isinstance(error, DivergenceError))):
            yield from self._divide_together(step, part, error)
        else:
            for replica, members in enumerate(self._ranks.gather_indices(part.members[: part.size])):
                for index in members:
                    yield from self._share_example(step, index, is_own=replica == self._ranks.replica)

    def _divide_together(self, step: int, part: MicroBatch, error: Exception) -> Iterator[MicroBatch]:
        """Divide the groups whose examples take different courses. The other replicas repeat theirs."""
        groups = [part.members[: part.size]]
        if isinstance(error, DivergenceError):
            groups = divide_group(part.members, error)
        parts = self._load_groups(step, groups)
        return self._pad(parts, lambda: replace(self._load_single(step, part.members[0]), size=0))

    def _share_example(self, step: int, index: int, *, is_own: bool) -> Iterator[MicroBatch]:
        """Run one example on all replicas, so that an error can have no other cause. Only its own replica counts it."""
        single = self._load_single(step, index)
        if not is_own:
            single = replace(single, size=0)
        attempts = [single]
        if self._share.vmap:
            attempts.append(replace(single, seeds=()))
        for attempt in attempts:
            errors = self._shared_errors = []
            yield attempt
            self._shared_errors = None
            if not errors:
                return
        if is_own:
            self._failures.add(single, errors[0])

    def _pad(self, parts: Iterator[MicroBatch], load_padding: Callable[[], MicroBatch]) -> Iterator[MicroBatch]:
        while True:
            began = time.perf_counter()
            part = next(parts, None)
            self.data_seconds += time.perf_counter() - began
            if not self._ranks.max_in_lockstep(int(part is not None)):
                return
            yield part or load_padding()

    def _load_padding(self, step: int, sample: Indices) -> MicroBatch:
        examples = np.concatenate([group.examples for group in self.units.list_groups(sample[:1])])
        return replace(self._load_single(step, int(examples[0])), size=0)

    def _load_single(self, step: int, index: int) -> MicroBatch:
        (load,) = self._share.list_loads(step, np.array([index]))
        return load(self._data)[0]
