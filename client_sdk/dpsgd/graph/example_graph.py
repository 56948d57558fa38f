"""A trace, rewritten for passes: its conditions, its factored gradients, and the part that can be cached."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...training.batch_types import map_batch
from ...training.schedule import Indices
from ..tracing.nodes import Output, Trace, merge_repeats
from .factors import FactorSearch, assemble
from .frozen_nodes import FrozenNodes, split_frozen
from .program import Program
from .tracer import list_outputs

Outcomes = tuple[float, ...]

_FEWEST_SLOTS = 8


@dataclass(slots=True)
class Compiled:
    """A graph for one number of slots.

    Attributes:
        obstacle: Why it must not be used, or None until it has been checked.
        classes: The slots that round alike, once that is known.
        num_surplus: The passes that this knowledge would have saved so far.
    """

    program: Program
    obstacle: str | None = None
    classes: Indices | None = None
    num_surplus: int = 0


class ExampleGraph:
    """One course through the task's code, for the examples of one shape. It holds no tensor of the model.

    Args:
        trace: If that has an obstacle, the graph computes only its conditions.
        single: The synthetic example that was traced.
        trains: Whether the results are gradients by name.
        min_frozen: The fewest frozen weights that are worth caching, or None without a cache.

    Attributes:
        is_positive: Whether the trace needed positive weights.
        num_nodes: Those of the trace, on the rank that has the most.
        num_examples: Those that have used the graph so far.
        spread: The product of the sizes, such as a length, that select this graph. Large sizes are assumed to be rare.
    """

    def __init__(
        self, trace: Trace, single: Any, device: torch.device, *, trains: bool, min_frozen: float | None
    ) -> None:
        self.trace, self.single, self._device, self._trains = trace, single, device, trains
        self.is_positive, self.num_nodes, self.num_examples, self.spread = False, 0, 0, 1.0
        self._compiled: dict[int, Compiled] = {}
        finished = [node for node in trace.nodes if node.results is not None]
        self._nodes, rename = merge_repeats(finished, trace.num_forward)
        views = [] if trace.obstacle else [rename(output.view) for output in list_outputs(trace.result)]
        if trains:
            self._terms = list(map(FactorSearch(self._nodes).list_terms, views))
            views = [view for terms in self._terms for term in terms for view in term.views]
        conditions = (one._replace(view=rename(one.view)) for one in trace.conditions)
        self._conditions = list(
            {one.view if one.value is None else at: one for at, one in enumerate(conditions)}.values()
        )
        self.num_conditions = len(self._conditions)
        self._outputs = [*(condition.view for condition in self._conditions), *views]
        self.frozen: FrozenNodes | None = None
        if min_frozen is not None and (split := split_frozen(trace, self._nodes, self._outputs, min_frozen, device)):
            self.frozen, self._nodes, self._outputs = split

    def fit(self, size: int) -> int:
        """Return this graph's number of slots, given that of its shape. No example has a say in it."""
        return size if self.spread < 2 else min(size, max(_FEWEST_SLOTS, 2 ** int(size // self.spread).bit_length()))

    def compile(self, size: int) -> Compiled:
        """Return the graph for ``size`` slots."""
        if size not in self._compiled:
            given = self.frozen.buffers if self.frozen else ()
            self._compiled[size] = Compiled(Program(self.trace, self._nodes, self._outputs, size, self._device, given))
        return self._compiled[size]

    def read(self, outputs: Sequence[Tensor], size: int) -> tuple[Any, Tensor, Tensor]:
        """Return a pass's result, which slots meet all K conditions, [B], and their readings, [B, K]."""
        count = self.num_conditions
        is_valid_B = torch.ones(size, dtype=torch.bool, device=self._device)
        readings_BK = torch.stack(list(outputs[:count]), 1) if count else is_valid_B.new_empty(size, 0)
        for values_B, condition in zip(outputs, self._conditions, strict=False):
            is_valid_B &= values_B == condition.value if condition.value is not None else ~values_B
        if self.trace.obstacle:
            return {}, is_valid_B.zero_(), readings_BK
        values = iter(outputs[count:])
        built: Iterator[Any] = (assemble(terms, values) for terms in self._terms) if self._trains else values
        result = map_batch(lambda leaf: next(built) if isinstance(leaf, Output) else leaf, self.trace.result)
        return result, is_valid_B, readings_BK

    def route(self, readings_BK: NDArray[np.float64]) -> dict[Outcomes | None, list[int]]:
        """Return the rows that have no result, by the outcomes of the graph that they need. None is the slow path."""
        expected = [condition.value for condition in self._conditions]
        has_failed_BK = readings_BK != np.array([value or 0.0 for value in expected])
        routes: dict[Outcomes | None, list[int]] = {}
        for row in np.flatnonzero(has_failed_BK.any(1) | bool(self.trace.obstacle)).tolist():
            outcomes = None
            for place in np.flatnonzero(has_failed_BK[row])[:1].tolist():
                if expected[place] is not None and abs(value := float(readings_BK[row, place])) < 2**53:
                    outcomes = *(one for one in expected[:place] if one is not None), value
            routes.setdefault(outcomes, []).append(row)
        return routes


@dataclass(slots=True, eq=False)
class Courses:
    """The graphs of one shape, by the first outcomes with which each was traced.

    Attributes:
        single: A synthetic batch of one with that shape.
        start: The outcomes of the graph that examples try first. It has no say in the graph that they use in the end.
    """

    single: Any
    graphs: dict[Hashable, ExampleGraph] = field(default_factory=dict)
    start: Outcomes = ()
