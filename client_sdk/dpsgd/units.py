"""Clip the mean gradient of each sampled person.

A person's examples may differ in shape and need several forward passes. The gradients of a small group of people are
therefore summed in memory, one row per person, and clipped when the group is complete. A person with a single example
needs no such row. On a cluster, a person stays on one replica, which holds their whole gradient even with sharding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ...plan import LocalTraining
from ..data.people.identifiers import People
from ..training.loading import Load
from ..training.order import StepPlan
from ..training.schedule import Indices, planned_steps
from .gradients.per_sample_gradients import PerSampleGradient
from .graph.engine import Finish, GraphEngine
from .loading.sampling import MicroBatch, split_batch
from .passes.fixed import FixedPass
from .paths.clipper import Clipper
from .paths.clipping import ClipBound, ClippedSums, full_precision
from .person_sums import PersonSums

GROUP_VALUES = 1 << 24  # most gradient values that a group stores, unless it is a single person
GROUP_EXAMPLES = 1024  # likewise, its most examples


@dataclass(frozen=True, slots=True, eq=False)
class Group:
    """Examples that are processed together, and the people whose gradients they add up to.

    ``people`` is None if each example is a privacy unit of its own.
    """

    examples: Indices
    people: Indices | None = None


EMPTY_GROUP = Group(np.empty(0, np.int64), np.empty(0, np.int64))


def plan_people(training: LocalTraining, people: People) -> StepPlan:
    """Plan a round of DP-SGD, which draws its own samples. The number of examples is secret, so people are counted."""
    return StepPlan(planned_steps(training, len(people)), len(people), lambda _first: iter(()))


class UnitClipper:
    """Turns a Poisson sample of privacy units into micro-batches, and clips the gradient of each unit.

    Args:
        clipper: The model's clipper.
        people: The people of the training set, or None if the units are examples.
        parameters: The trainable parameters.
        limit: The most examples that are loaded together.
        most_people: The most people in a group. It must not depend on the records.
    """

    def __init__(
        self, clipper: Clipper, people: People | None, parameters: Mapping[str, Tensor], limit: int, most_people: int
    ) -> None:
        self._clipper, self._people, self.limit = clipper, people, limit
        first, self._sizes = next(iter(parameters.values())), {name: one.numel() for name, one in parameters.items()}
        self._device = first.device
        self._group_size = max(1, min(most_people, GROUP_VALUES // max(1, sum(self._sizes.values()))))
        self._sums: PersonSums | None = None  # of the open group
        self._positions: dict[int, int] = {}

    @property
    def has_people(self) -> bool:
        """Whether the open group's examples are added up by person."""
        return self._sums is not None

    def list_groups(self, units: Indices) -> list[Group]:
        """Divide the sampled units into groups. The first holds all units that have a single example."""
        if self._people is None:
            return [Group(units)]
        examples, singles, size = self._people.examples, [], 0
        groups: list[list[int]] = []
        for person in units.tolist():
            if (count := len(examples[person])) == 1:
                singles.append(examples[person][0])
                continue
            if not groups or len(groups[-1]) >= self._group_size or size + count > GROUP_EXAMPLES:
                groups.append([])
                size = 0
            groups[-1].append(person)
            size += count
        return [
            Group(np.array(singles, np.int64)),
            *(Group(np.concatenate([examples[person] for person in group]), np.array(group)) for group in groups),
        ]

    def list_loads(
        self, units: Indices, list_loads: Callable[[Indices], Sequence[Load[list[MicroBatch]]]]
    ) -> list[Load[list[MicroBatch]]]:
        """Return the loads of all groups, given a function that lists those of some examples."""
        return [load for group in self.list_groups(units) for load in list_loads(group.examples)]

    def feed(
        self,
        groups: Iterable[Group],
        loaded: Iterator[list[MicroBatch]],
        arrange: Callable[[Iterator[list[MicroBatch]]], Iterator[MicroBatch]],
    ) -> Iterator[MicroBatch]:
        """Yield each group's passes, and after a group of people a part without a batch, for ``close``.

        ``arrange`` turns the loaded physical batches of a group into passes.
        """
        for group in groups:
            self._open(group)
            yield from arrange(islice(loaded, len(split_batch(group.examples, self.limit))))
            if group.people is not None:
                yield MicroBatch(None, len(group.people), 0)

    def sort(self, members: Iterable[int]) -> list[int]:
        """Return examples of the open group in the order in which their gradients are added."""
        return sorted(members, key=lambda member: self._positions.get(member, member))

    def begin(self, member: int) -> None:
        """Note that all examples before this one have had their passes."""
        if self._sums is not None:
            with torch.no_grad(), full_precision(self._device):
                self._sums.add_before(self._positions[member])

    def add(self, part: MicroBatch, losses: Callable[[], Tensor], bound: ClipBound) -> ClippedSums:
        """Return the clipped sum of a pass that runs the task's code, or an empty one if it waits for ``close``."""
        if self._sums is None and part.slots is None:
            return self._clipper(losses, part.num_slots, bound)
        return self.add_gradients(part, self._clipper.capture(losses, part.num_slots), bound)

    def add_gradients(
        self, part: MicroBatch, gradients: Mapping[str, PerSampleGradient], bound: ClipBound
    ) -> ClippedSums:
        """Like ``add``, given the gradients of the pass."""
        slots = part.slots
        if slots is None:
            slots = np.zeros(1, np.int64)
        if self._sums is None:
            return self._clip(gradients, part.num_slots, slots, bound)
        if part.size:
            with torch.no_grad(), full_precision(self._device):
                self._sums.hold(gradients, slots, np.array([self._positions[member] for member in part.members]))
        return ClippedSums({}, torch.empty(0))

    def add_graph(self, engine: GraphEngine, part: FixedPass, bound: ClipBound) -> tuple[ClippedSums, Tensor]:
        """Run a graph's pass and clip it, without waiting for the device. Also return the readings of its conditions.

        An example that fails a condition adds nothing, and has an infinite norm.
        """

        def finish(gradients: Any, is_valid_B: Tensor, is_filled_B: Tensor, numbers: Tensor) -> ClippedSums:
            own = replace(bound, is_filled_B=is_filled_B & is_valid_B)
            if not numbers.is_cpu:
                own = own.replace_numbers(numbers.unbind())
            return self._clipper.clip(gradients, part.num_slots, own)

        inputs = [_mark_slots(part.slots, part.num_slots), torch.tensor(bound.list_numbers(), dtype=torch.float64)]
        kind = type(self._clipper), bound.replace_numbers([1.0] * len(inputs[1]))
        clipped, is_valid_B, readings_BK = engine.run(
            part.route.graph, part.batch, part.seeds, Finish(finish, inputs, kind)
        )
        slots_B = torch.from_numpy(part.slots).to(self._device, non_blocking=True)
        return replace(clipped, norms_B=clipped.norms_B.where(is_valid_B, torch.inf)[slots_B]), readings_BK

    def close(self, part: MicroBatch, bound: ClipBound) -> ClippedSums:
        """Return the clipped sum of the open group. A person whose gradient is not finite counts as zero."""
        with torch.no_grad(), full_precision(self._device):
            means, self._sums = self._sums.finish() if self._sums else {}, None
        return self._clip(means, self._group_size, np.arange(part.size), bound)

    def _clip(
        self, gradients: Mapping[str, PerSampleGradient], size: int, slots: Indices, bound: ClipBound
    ) -> ClippedSums:
        clipped = self._clipper.clip(gradients, size, replace(bound, is_filled_B=_mark_slots(slots, size)))
        if not len(clipped.norms_B):  # as for statistics
            return clipped
        slots_B = torch.from_numpy(slots).to(clipped.norms_B.device, non_blocking=True)
        return ClippedSums(clipped.sums, clipped.norms_B.index_select(0, slots_B))

    def _open(self, group: Group) -> None:
        self._sums, self._positions = None, {}
        if group.people is not None and self._people is not None:
            counts = [len(self._people.examples[person]) for person in group.people.tolist()]
            self._sums = PersonSums(counts, self._group_size, self._sizes)
            self._positions = {example: position for position, example in enumerate(group.examples.tolist())}


def _mark_slots(slots: Indices, size: int) -> Tensor:
    is_filled = np.zeros(size, bool)
    is_filled[slots] = True
    return torch.from_numpy(is_filled)
