"""Supply one replica with the micro-batches of its share of a Poisson sample."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice
from typing import Any

import numpy as np

from ...training.batch_types import batch_leaves, map_batch
from ...training.loading import Batches, Load, Prefetcher
from ...training.schedule import Indices, step_seed
from ..checks.metadata import strip_metadata
from ..checks.synthetic import describe_shapes
from ..loading.failures import FailureLog
from ..loading.outline import Outline
from ..loading.sampling import BATCHED, LOOP, MicroBatch, PoissonSampler, list_loads, split_batch
from ..loading.stacks import is_dense
from ..passes.fixed import FixedPass, Route, Stack, divide_pass
from ..passes.planning import Planner
from ..passes.sharded import ShardedPlanner
from ..passes.slots import Demand
from ..ranks import Ranks
from ..units import EMPTY_GROUP, UnitClipper
from .merging import can_stack, select_rows, stack_parts
from .padding import Padding
from .physical_batch import count_bytes

LOADED_BYTES = 1 << 28  # of the physical batches from which passes are filled together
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
        planner: Chooses the passes of each shape. Without one, each example runs alone.
        demand: What it may know of a sample.
        pieces: The number of workers that load a physical batch together.
        padding: Pads sequences, if the task may have any.
    """

    units: UnitClipper
    ranks: Ranks
    secret: bytes = field(repr=False)
    seed: int
    secret_seeds: bool
    planner: Planner | None
    demand: Demand
    pieces: int = 1
    padding: Padding | None = None

    def select(self, sample: Indices) -> Indices:
        """Return this replica's units. No other unit has a say in that, since devices may round differently."""
        return np.extract(sample % self.ranks.num_replicas == self.ranks.replica, sample)

    def list_own_loads(self, step: int, sample: Indices) -> list[Load[list[MicroBatch]]]:
        """Return the loads of this replica's units."""
        return self.units.list_loads(self.select(sample), partial(self.list_loads, step, pieces=self.pieces))

    def list_loads(self, step: int, examples: Indices, pieces: int = 1) -> list[Load[list[MicroBatch]]]:
        """Return the loads of some examples, ``pieces`` for each physical batch."""
        stacked = self.planner is not None
        options = {"secret_seeds": self.secret_seeds, "stacked": stacked, "outlines": self.padding is not None}
        return list_loads(examples, self.units.limit, self.secret, step_seed(self.seed, step), pieces, **options)


class Feed:
    """Draws Poisson samples, fills this replica's passes, and divides those that raise.

    Replicas in lockstep also get padding: a micro-batch of size 0, which is run but not counted.

    Attributes:
        units: Clips the micro-batches.
        planner: Fills them.
        failures: The examples that have raised.
        data_seconds: The time that the latest sample took to load.
    """

    def __init__(self, data: Batches, share: Share) -> None:
        self._data, self._share, self._ranks, self.units = data, share, share.ranks, share.units
        self.planner = share.planner
        self._prefetcher = Prefetcher(data, share.list_own_loads)
        self.failures = FailureLog()
        self._shared_errors: list[Exception] | None = None  # of the pass that all replicas run on one example
        self._alone: dict[int, Callable[[], MicroBatch]] = {}  # the examples that wait for a pass of their own
        self._stripped: set[int] = set()  # the examples that have given up their metadata to share a pass
        self._num_loads = 0  # the physical batches of this sample that are left
        self.data_seconds = 0.0

    def draw_samples(self, num_units: int, rate: float, steps: range) -> Iterator[tuple[int, Indices]]:
        """Yield each step with its Poisson sample, which is the same on all ranks. Closing this stops the workers."""
        sampler = PoissonSampler(num_units, rate, self._ranks.draw_secret())
        return self._prefetcher.follow((step, sampler.draw()) for step in steps)

    def load(self, step: int, sample: Indices) -> Iterator[MicroBatch]:
        """Yield this replica's micro-batches. A long step reports progress, and can be cancelled."""
        self.data_seconds, checked = 0.0, time.monotonic()
        groups = self.units.list_groups(self._share.select(sample))
        groups += [EMPTY_GROUP] * (max(self._ranks.gather_in_lockstep(len(groups))) - len(groups))
        self._num_loads = sum(len(split_batch(group.examples, self.units.limit)) for group in groups)
        loaded = self._join_pieces(self._prefetcher.take(step, sample))

        def arrange(batches: Iterator[list[MicroBatch]]) -> Iterator[MicroBatch]:
            return self._pad(self._list_passes(step, batches), partial(self._load_padding, step, sample))

        for part in self.units.feed(groups, loaded, arrange):
            if time.monotonic() - checked >= CHECK_SECONDS:
                self._data.check()
                checked = time.monotonic()
            yield part
        self._load_ahead()

    def retry(self, step: int, part: MicroBatch, error: Exception) -> Iterator[MicroBatch]:
        """Yield the passes that replace one that has raised. An example that raises alone is logged and dropped."""
        if self._ranks.in_lockstep:
            yield from self._retry_together(step, part, error)
        elif not isinstance(part, FixedPass):
            self.failures.add(part, error)
        elif (parts := divide_pass(part, error)) is not None:
            yield from parts
        else:
            self._set_aside(step, part.route.stack, part.rows.tolist())

    def _join_pieces(self, results: Iterator[list[MicroBatch]]) -> Iterator[list[MicroBatch]]:
        """Yield the micro-batches of each physical batch, without the examples that could not be loaded."""
        loaded = self.failures.drop_unloaded(results)
        while True:
            began = time.perf_counter()
            pieces = list(islice(loaded, self._share.pieces))
            self.data_seconds += time.perf_counter() - began
            if not pieces:
                return
            self._num_loads -= 1
            yield list(chain.from_iterable(pieces))

    def _list_passes(self, step: int, batches: Iterator[list[MicroBatch]]) -> Iterator[MicroBatch]:
        """Yield the passes of a group. Examples that run alone come last, in their order."""
        for parts in filter(None, self._widen(batches)):
            if self.units.has_people:
                self.units.begin(self.units.sort(member for part in parts for member in part.members)[0])
            self._alone, self._stripped = {}, set()
            yield from self._fill(step, parts)
            for member in self.units.sort(self._alone):
                self.units.begin(member)
                yield self._alone.pop(member)()

    def _widen(self, batches: Iterator[list[MicroBatch]]) -> Iterator[list[MicroBatch]]:
        """Join physical batches, so that fewer slots stay empty. The gradients of people would have to wait."""
        if self._share.planner is None or self.units.has_people:
            yield from batches
            return
        parts, num_bytes = list[MicroBatch](), 0
        for batch in batches:
            # A worker's results hold file descriptors and shared memory.
            parts += map(_copy_to_heap, batch) if self._data.workers.num_workers else batch
            num_bytes += sum(count_bytes(part.batch) for part in batch)
            has_unknown_size = any(part.size == 1 and describe_shapes(part.batch) is None for part in batch)
            if num_bytes >= LOADED_BYTES or has_unknown_size:
                yield parts
                parts, num_bytes = [], 0
        yield parts

    def _fill(self, step: int, parts: Sequence[MicroBatch]) -> Iterator[MicroBatch]:
        """Yield the passes for loaded micro-batches, and set aside the examples that run alone."""
        share, stackable, set_aside = self._share, [], partial(self._set_aside, step)
        for part in parts if share.planner is None else map(partial(self._strip, share.planner), parts):
            if (share.planner or share.padding) and can_stack(part):
                stackable.append(part)
            else:
                self._alone[part.members[0]] = partial(replace, part, seeds=())
                if share.planner:
                    share.planner.plan(part.batch, share.demand)  # it logs the reason
        for stack in self._stack(step, stackable) if stackable else ():
            plan = share.planner and share.planner.plan(select_rows(stack.batch, 0), share.demand)
            if share.planner and plan and plan.path != LOOP:
                yield from share.planner.fill(plan, stack, set_aside)
            else:
                set_aside(stack, range(len(stack.members)))
        self._load_ahead()
        yield from share.planner.redirect(set_aside) if share.planner else ()

    def _load_ahead(self) -> None:
        """Load the next sample while a GPU works, unless this one is still loading."""
        if self._num_loads == 0:
            self._prefetcher.load_ahead(LOADED_BYTES if self._share.planner else 0)

    def _strip(self, planner: Planner, part: MicroBatch) -> MicroBatch:
        single = part.batch if part.size == 1 else select_rows(part.batch, 0)
        if not planner.may_strip(single, self._share.demand):
            return part
        self._stripped.update(part.members)
        return replace(part, batch=strip_metadata(part.batch), outline=None)

    def _stack(self, step: int, parts: Sequence[MicroBatch]) -> Iterator[Stack]:
        key = hashlib.blake2b(f"foedus/dp-sgd/slots/{step}".encode(), key=self._share.secret, digest_size=8).digest()
        return stack_parts(parts, self._pad_sequences, int.from_bytes(key))

    def _pad_sequences(self, stacked: Any, outline: Outline) -> Any:
        """Return a stack padded, unless it would take the batched path, whose rows may compare their lengths."""
        share = self._share
        padded = share.padding.pad(stacked, outline) if share.padding else None
        if padded is None or share.planner is None:
            return stacked if padded is None else padded
        return stacked if share.planner.plan(select_rows(padded, 0), share.demand).path == BATCHED else padded

    def _set_aside(self, step: int, stack: Stack, rows: Iterable[int]) -> None:
        # A stack keeps only the strings of its first example, which a trace hides.
        has_text = len(stack.members) > 1 and any(isinstance(leaf, str) for leaf in batch_leaves(stack.batch))
        for row in rows:
            member = stack.members[row]
            if has_text or member in self._stripped:
                self._alone[member] = partial(self._load_alone, step, member)
            else:
                self._alone[member] = partial(stack.take_single, row)

    def _load_alone(self, step: int, index: int) -> MicroBatch:
        (load,) = self._share.list_loads(step, np.array([index]))
        (part,) = load(self._data)
        if part.error or not can_stack(part):
            return replace(part, seeds=())
        return next(self._stack(step, [part])).take_single(0)

    def _retry_together(self, step: int, part: MicroBatch, error: Exception) -> Iterator[MicroBatch]:
        """Repeat a pass that the replicas have abandoned."""
        if self._shared_errors is not None:
            self._shared_errors.append(error)
        else:
            route = part.route if isinstance(part, FixedPass) else None
            for replica, members in enumerate(self._ranks.gather_in_lockstep(part.members[: part.size])):
                for index in members:
                    attempts = self._list_attempts(step, index, route)
                    yield from self._share_example(attempts, is_own=replica == self._ranks.replica)

    def _share_example(self, attempts: Sequence[MicroBatch], *, is_own: bool) -> Iterator[MicroBatch]:
        """Run one example on all replicas, so that an error can have no other cause. Only its own replica counts it."""
        for attempt in attempts:
            errors = self._shared_errors = []
            yield attempt if is_own else attempt.as_padding()
            self._shared_errors = None
            if not errors:
                return
        if is_own:
            self.failures.add(attempt, errors[0])

    def _list_attempts(self, step: int, index: int, abandoned: Route | None) -> list[MicroBatch]:
        """Return the pass in which an example is rounded as in any group, if it has one, and a pass of its own."""
        planner, single = self._share.planner, self._load_alone(step, index)
        if planner is None or single.error or not can_stack(single):
            return [single]
        route = Route(planner.plan(single.batch, self._share.demand), next(self._stack(step, [single])))
        if abandoned and abandoned.graph:  # all replicas have run that graph
            route = replace(route, graph=abandoned.graph, num_known=abandoned.num_known)
        elif route.plan.path != BATCHED:
            return [single]
        size = route.graph.fit(route.plan.size) if route.graph else route.plan.size
        return [*route.fill(np.arange(1), size), single]

    def _pad(self, parts: Iterator[MicroBatch], load_padding: Callable[[], MicroBatch]) -> Iterator[MicroBatch]:
        if isinstance(self.planner, ShardedPlanner):
            yield from self.planner.pad(parts, load_padding)
            return
        while any(self._ranks.gather_in_lockstep((part := next(parts, None)) is not None)):
            yield part or load_padding()

    def _load_padding(self, step: int, sample: Indices) -> MicroBatch:
        examples = np.concatenate([group.examples for group in self.units.list_groups(sample[:1])])
        return self._load_alone(step, int(examples[0])).as_padding()


def _copy_to_heap(part: MicroBatch) -> MicroBatch:
    return replace(part, batch=map_batch(lambda leaf: leaf.clone() if is_dense(leaf) else leaf, part.batch))
