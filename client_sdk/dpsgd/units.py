"""Clip the mean gradient of each sampled person.

A person's examples may differ in shape and need several forward passes. The gradients of a small group of people are
therefore summed in memory, one row per person, and clipped when the group is complete. A person with a single example
needs no such row. On a cluster, a person stays on one replica, which holds their whole gradient even with sharding.

Shape suffixes: B examples, G people in a group, P the shape of a parameter.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import partial
from itertools import chain, islice, pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ...plan import LocalTraining
from ..data.people.identifiers import People
from ..training.loading import Load
from ..training.order import StepPlan
from ..training.schedule import Indices, planned_steps
from .gradients.per_sample_gradients import DenseGradient, PerSampleGradient
from .loading.sampling import MicroBatch, split_batch
from .paths.clipper import Clipper
from .paths.clipping import ClipBound, ClippedSums, full_precision

GROUP_VALUES = 1 << 24  # most gradient values that a group stores, unless it is a single person
GROUP_EXAMPLES = 1024  # likewise, its most examples
SMALL_VALUES = 1 << 14  # the gradient of a parameter up to this size is materialised for every example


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
        limit: The most examples per forward pass.
    """

    def __init__(self, clipper: Clipper, people: People | None, parameters: Mapping[str, Tensor], limit: int) -> None:
        self._clipper, self._people, self.limit = clipper, people, limit
        first, self._sizes = next(iter(parameters.values())), {name: one.numel() for name, one in parameters.items()}
        self._device, self._dtype = first.device, torch.promote_types(first.dtype, torch.float32)
        self._group_size = 1 if limit == 1 else GROUP_VALUES // max(1, sum(self._sizes.values()))
        self._rows: dict[int, int] | None = None  # of the open group, by example
        self._counts: list[int] = []
        self._sums: dict[str, Tensor] = {}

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
        pad: Callable[[Iterator[MicroBatch]], Iterator[MicroBatch]] = iter,
    ) -> Iterator[MicroBatch]:
        """Yield the loaded micro-batches, and after each group of people a part without a batch, for ``close``.

        ``pad`` may add empty micro-batches to those of a group.
        """
        for group in groups:
            self._open(group)
            yield from pad(chain.from_iterable(islice(loaded, len(split_batch(group.examples, self.limit)))))
            if group.people is not None:
                yield MicroBatch(None, len(group.people), 0)

    def add(self, part: MicroBatch, losses: Callable[[], Tensor], bound: ClipBound) -> ClippedSums:
        """Return the clipped sum of a micro-batch, or an empty one if its gradients wait for ``close``."""
        size = max(1, part.size)
        if self._rows is None:
            return self._clipper(losses, size, bound)
        gradients = self._clipper.capture(losses, size)
        if part.size:
            with torch.no_grad(), full_precision(self._device):
                self._add_to_rows(gradients, [self._rows[member] for member in part.members])
        return ClippedSums({}, torch.empty(0))

    def close(self, bound: ClipBound) -> ClippedSums:
        """Return the clipped sum of the open group. A person whose gradient is not finite counts as zero."""
        means, self._sums = {name: DenseGradient(means_GP) for name, means_GP in self._sums.items()}, {}
        return self._clipper.clip(means, max(1, len(self._counts)), bound)

    def _open(self, group: Group) -> None:
        self._rows, self._sums = None, {}
        if group.people is not None and self._people is not None:
            self._counts = [len(self._people.examples[person]) for person in group.people.tolist()]
            rows = np.repeat(np.arange(len(self._counts)), self._counts)
            self._rows = dict(zip(group.examples.tolist(), rows.tolist(), strict=True))

    def _add_to_rows(self, gradients: Mapping[str, PerSampleGradient], rows: list[int]) -> None:
        """Add each example's share of its person's mean gradient to that person's row.

        No row changes until all memory is allocated. Otherwise a repeated pass would count some gradients twice.
        """
        rows_G, places_B = (
            torch.from_numpy(one).to(self._device, non_blocking=True) for one in np.unique(rows, return_inverse=True)
        )
        additions: list[Callable[[], Tensor]] = []
        shares_B = torch.tensor([1 / self._counts[row] for row in rows], dtype=self._dtype)
        shares_B = shares_B.to(self._device, non_blocking=True)
        ends = [place + 1 for place, row in enumerate(rows) if rows[place + 1 : place + 2] != [row]]
        for name, gradient in gradients.items():
            if isinstance(gradient, DenseGradient) or self._sizes[name] <= SMALL_VALUES:
                grad_BP = gradient.materialise()
                shared_BP = grad_BP * shares_B.reshape(-1, *[1] * (grad_BP.dim() - 1))
                own_GP = torch.zeros_like(shared_BP[: len(rows_G)]).index_add_(0, places_B, shared_BP)
                additions.append(partial(self._find_rows(name, own_GP[0]).index_add_, 0, rows_G, own_GP))
                continue
            for start, end in pairwise([0, *ends]):  # one product per person takes less memory than one per example
                own_P = _slice(gradient, start, end).weighted_sum(shares_B[start:end])
                additions.append(partial(self._find_rows(name, own_P)[rows[start]].add_, own_P))
        for add in additions:
            add()

    def _find_rows(self, name: str, like_P: Tensor) -> Tensor:
        if name not in self._sums:
            self._sums[name] = like_P.new_zeros(len(self._counts), *like_P.shape)
        return self._sums[name]


def _slice(gradient: Any, start: int, end: int) -> Any:
    """Return the gradients of consecutive examples. Every tensor of a ``PerSampleGradient`` has a row per example."""
    if isinstance(gradient, Tensor):
        return gradient[start:end]
    if not is_dataclass(gradient) or isinstance(gradient, type):
        return gradient
    return replace(gradient, **{one.name: _slice(getattr(gradient, one.name), start, end) for one in fields(gradient)})
