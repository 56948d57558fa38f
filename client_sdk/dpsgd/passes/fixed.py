"""Fill passes of a fixed size from a stack of examples, and divide those that fail.

An empty slot holds a copy of an example of its pass, which does not count.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ....core.memory import is_out_of_memory
from ...training.batch_types import map_batch
from ...training.schedule import Indices
from ..graph.example_graph import Courses, ExampleGraph
from ..loading.sampling import LOOP, MicroBatch
from .slots import Draws, assign_slots


@dataclass(frozen=True, slots=True)
class PassPlan:
    """How the examples of one shape run, which decides their rounding.

    Attributes:
        path: ``GRAPH``, ``BATCHED`` or ``LOOP``.
        size: The number of slots in each pass.
        courses: The graphs of the shape.
        reason: Why the examples do not run through a graph.
    """

    path: str = LOOP
    size: int = 1
    courses: Courses | None = None
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Stack:
    """Batches of one, stacked along a new first dimension, with each example's index, seed and draw of a slot."""

    batch: Any
    members: Sequence[int]
    seeds: Sequence[int]
    draws: Draws = field(default_factory=lambda: np.zeros(0, np.uint64))

    def take_single(self, row: int) -> MicroBatch:
        """Return one example for a pass of its own. Its memory layout is the same from any stack."""
        batch = map_batch(lambda leaf: _copy(leaf[row]) if isinstance(leaf, Tensor) else leaf, self.batch)
        return MicroBatch(batch, 1, self.seeds[row], [self.members[row]])


def _copy(tensor: Tensor) -> Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device).copy_(tensor)


@dataclass(frozen=True, slots=True)
class Route:
    """The passes that some examples take next.

    Attributes:
        plan: That of their shape.
        stack: Holds them, and stays unchanged if a pass writes to its input.
        graph: The graph to try, or None for a batched pass.
        num_known: The number of its first outcomes that they are known to have.
    """

    plan: PassPlan
    stack: Stack
    graph: ExampleGraph | None = None
    num_known: int = 0

    def fill(self, rows: Indices, size: int) -> Iterator[FixedPass]:
        """Yield passes of ``size`` slots for some rows of the stack."""
        for chosen, slots in assign_slots(self.stack.draws[rows], self._list_classes(size)):
            yield self.fill_slots(rows[chosen], slots, size)

    def _list_classes(self, size: int) -> Indices:
        classes = self.graph.compile(size).classes if self.graph else None
        return np.arange(size) if classes is None else classes

    def fill_slots(self, rows: Indices, slots: Indices, size: int) -> FixedPass:
        """Return the pass that has the given rows of the stack in the given slots."""
        stack, sources = self.stack, np.full(size, rows[0])
        sources[slots] = rows
        sources_B = torch.from_numpy(sources)

        def gather(leaf: Any) -> Any:
            if not isinstance(leaf, Tensor):
                return leaf
            values_B = leaf.index_select(0, sources_B.to(leaf.device))
            values_B = values_B.flatten().view(size, *leaf.shape[1:])
            return values_B if self.graph else values_B[:, 0]

        return FixedPass(
            batch=map_batch(gather, stack.batch),
            size=len(rows),
            seed=stack.seeds[rows[0]],
            members=[stack.members[row] for row in rows.tolist()],
            seeds=[stack.seeds[row] for row in sources.tolist()] if self.graph else (),
            slots=slots,
            num_slots=size,
            route=self,
            rows=rows,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedPass(MicroBatch):
    """A micro-batch with a row for every slot. ``rows`` are the places of its examples in the route's stack."""

    route: Route
    rows: Indices
    slots: Indices

    def as_padding(self) -> FixedPass:
        return replace(self, size=0, rows=self.rows[:0], slots=self.slots[:0])

    def keep(self, is_valid_B: Tensor) -> FixedPass:
        """Return the pass with only the examples of some slots. This waits for the device."""
        is_kept = is_valid_B.cpu().numpy()[self.slots]
        members = np.array(self.members[: self.size])[is_kept].tolist()
        return replace(self, size=len(members), members=members, rows=self.rows[is_kept], slots=self.slots[is_kept])


def divide_pass(part: FixedPass, error: Exception) -> Iterator[FixedPass] | None:
    """Return the passes that replace one that has raised, or None if its examples have to run alone.

    An example leaves its path only for a cause that it has in any pass, so no other example has a say in that.
    """
    if is_out_of_memory(error):  # the memory of a pass depends on its shape alone
        return part.route.fill(part.rows, part.num_slots // 2) if part.num_slots >= 4 else None
    if len(part.rows) == 1:
        return None
    halves = np.array_split(part.rows, 2)  # halving finds a faulty example in a few passes
    return (one for rows in halves for one in part.route.fill(rows, part.num_slots))
