"""Fill passes of a fixed size from a stack of examples, and divide those that fail.

An empty slot holds a copy of an example of its pass, which takes the same branches and does not count.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ....core.memory import is_out_of_memory
from ...training.batch_types import map_batch
from ...training.schedule import Indices
from ..checks.path_trial import LOOP, VMAP
from ..checks.synthetic import FILLS, Fill
from ..loading.sampling import MicroBatch
from ..vmap.group import DivergenceError, UnbatchableError
from .slots import Draws, assign_slots


class ReplayError(Exception):
    """A recorded pass does not suit these examples, or the task's code has changed."""


class UncheckedCourseError(Exception):
    """Examples outside their own slots have taken a course that the check of the slots has not covered."""


@dataclass(frozen=True, slots=True)
class SlotClasses:
    """The class of each slot, and the courses through the task's code for which the classes hold."""

    classes: Indices
    courses: Collection[Hashable] = ()


@dataclass(slots=True)
class PassPlan:
    """How the examples of one shape run. The first two attributes decide their rounding; the others only save time.

    Attributes:
        path: ``VMAP``, ``BATCHED`` or ``LOOP``.
        size: The number of slots in each pass.
        single: A synthetic batch of one with this shape.
        fill: Its kind of values.
        may_replay: Whether the calls cost enough for a recorded pass to be faster.
        checked: The slots that round alike, once that is known.
        num_surplus: The passes that this knowledge would have saved so far.
        replay: The state of ``passes.replay``.
    """

    path: str = LOOP
    size: int = 1
    single: Any = None
    fill: Fill = FILLS[0]
    may_replay: bool = False
    checked: SlotClasses | None = None
    num_surplus: int = 0
    replay: Any = None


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


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedPass(MicroBatch):
    """A micro-batch with a row for every slot.

    Attributes:
        plan: The plan of its shape.
        stack: Holds its examples, and stays unchanged if the pass writes to its input.
        rows: Their places in the stack.
        courses: Those that the pass may take. None allows any, because every example is in its own slot.
        may_replay: False for the examples of a pass that has failed.
    """

    plan: PassPlan
    stack: Stack
    rows: Indices
    slots: Indices
    courses: Collection[Hashable] | None = None
    may_replay: bool = True

    def require_checked(self, course: Hashable) -> None:
        """Raise UncheckedCourseError if an example may have been rounded differently than in its own slot."""
        if self.courses is not None and course not in self.courses:
            raise UncheckedCourseError


def fill_pass(plan: PassPlan, stack: Stack, rows: Indices, slots: Indices, size: int) -> FixedPass:
    """Return the pass that has the given rows of a stack in the given slots."""
    sources = np.full(size, rows[0])
    sources[slots] = rows
    sources_B = torch.from_numpy(sources)

    def gather(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf
        values_B = leaf.index_select(0, sources_B.to(leaf.device)).flatten().view(size, *leaf.shape[1:])
        return values_B if plan.path == VMAP else values_B[:, 0]

    seeds = [stack.seeds[row] for row in sources.tolist()]
    members = [stack.members[row] for row in rows.tolist()]
    part = map_batch(gather, stack.batch), len(rows), seeds[0], members, "", seeds if plan.path == VMAP else ()
    return FixedPass(*part, slots=slots, num_slots=size, plan=plan, stack=stack, rows=rows)


def fill_passes(plan: PassPlan, stack: Stack, rows: Indices, size: int, *, may_move: bool) -> Iterator[FixedPass]:
    """Yield passes of ``size`` slots for some rows of a stack."""
    checked = plan.checked if may_move and size == plan.size and len(rows) > 1 else None
    assignments = assign_slots(stack.draws[rows], np.arange(size) if checked is None else checked.classes)
    plan.num_surplus += len(assignments) - -(-len(rows) // size)
    for chosen, slots in assignments:
        part = fill_pass(plan, stack, rows[chosen], slots, size)
        has_moved = checked is not None and (stack.draws[part.rows] % size != slots).any()
        yield replace(part, courses=checked.courses) if checked and has_moved else part


def divide_pass(part: FixedPass, error: Exception) -> Iterator[FixedPass] | None:
    """Return the passes that replace one that has raised, or None if its examples have to run alone.

    An example leaves its path only for a cause that it has in any pass, so no other example has a say in that.
    """
    groups, size, may_move = [part.rows], part.num_slots, part.courses is not None
    if isinstance(error, ReplayError):
        refilled = fill_pass(part.plan, part.stack, part.rows, part.slots, size)
        return iter([replace(refilled, courses=part.courses, may_replay=False)])
    # In a batch, one example's values can choose the course of all.
    is_common = part.plan.path == VMAP and isinstance(error, UnbatchableError) and error.is_common
    if isinstance(error, DivergenceError):
        groups = [part.rows[places] for places in error.parts]
    elif may_move and (is_common or isinstance(error, UncheckedCourseError) or len(part.rows) == 1):
        may_move = False
    elif is_out_of_memory(error) and size >= 4:  # the memory of a pass depends on its shape and its course alone
        size //= 2
    elif is_common or is_out_of_memory(error) or len(part.rows) == 1:
        return None
    else:  # halving finds a faulty example in a few passes
        groups = np.array_split(part.rows, 2)
    parts = (one for rows in groups for one in fill_passes(part.plan, part.stack, rows, size, may_move=may_move))
    return (replace(one, may_replay=False) for one in parts)
