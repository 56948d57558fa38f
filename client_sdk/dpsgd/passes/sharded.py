"""Plan the passes of a sharded model, whose traces, checks and passes are collective.

Tensor-parallel ranks have the same examples, and so make the same calls. Replicas in lockstep do not. Between two
passes, each therefore tells the others what it needs next, and all of them take part in it.
"""

from __future__ import annotations

import math
import pickle
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from ..checks.synthetic import FILLS, describe_shapes, imitate
from ..graph.example_graph import Courses, ExampleGraph, Outcomes
from ..loading.sampling import GRAPH, MicroBatch
from ..loading.stacks import stack
from ..ranks import Ranks
from .fixed import FixedPass, PassPlan, Route, Stack
from .planning import Passes, TrialPlanner
from .slots import Demand

_EAGER, _FINISHED = -1, -2  # what a replica needs next, unless it is a trial or the number of a graph


class _Trial(NamedTuple):
    """A call of a planner's method, on all replicas."""

    method: str
    arguments: tuple[Any, ...]


class ShardedPlanner(TrialPlanner):
    """Keeps the same plans and graphs on all ranks that shard a model."""

    def __init__(self, passes: Passes, memo: dict[bytes, Any], variant: object, base: bytes, ranks: Ranks) -> None:
        super().__init__(passes, memo, variant, base, ranks.num_replicas)
        self._ranks = ranks
        self._graphs: dict[ExampleGraph, int] = {}  # with their sizes, in the same order on all replicas

    def plan(self, single: Any, demand: Demand) -> PassPlan:
        key = describe_shapes(single)
        is_known = key in self._findings.shapes and demand in self._findings.shapes[key].plans
        if self._ranks.in_lockstep and key is not None and not is_known and demand.fit(math.inf) > 1:
            try:
                pickled = pickle.dumps(imitate(single, FILLS[0], 0))
            except (pickle.PicklingError, AttributeError, TypeError):
                return self._report(PassPlan(reason="the model is sharded, and a batch cannot be pickled"))
            self._ask(_Trial("_run_plan", (pickled, demand)))
        return super().plan(single, demand)

    def may_strip(self, single: Any, demand: Demand) -> bool:  # noqa: ARG002
        return False

    def pad(self, parts: Iterator[MicroBatch], load_padding: Callable[[], MicroBatch]) -> Iterator[MicroBatch]:
        """Yield this replica's passes, and padding for those that only others have. A graph runs on all at once."""
        part = next(parts, None)
        while True:
            graph = part.route.graph if isinstance(part, FixedPass) else None
            own = _FINISHED if part is None else list(self._graphs).index(graph) if graph else _EAGER
            if (turn := self._ask(own)) == _FINISHED:
                return
            if part is not None and turn == own:
                yield part
                part = next(parts, None)
            else:
                yield load_padding() if turn == _EAGER else _fill_padding(*list(self._graphs.items())[turn])

    def _ask(self, own: _Trial | int) -> Any:
        """Run the replicas' trials up to this one's, and return its result. Without one, return the next pass."""
        while True:
            wanted = self._ranks.gather_in_lockstep(own)
            trial = next((one for one in wanted if isinstance(one, _Trial)), None)
            if trial is None:
                return max(wanted)
            result = getattr(self, trial.method)(*trial.arguments)
            if trial == own:
                return result

    def _run_plan(self, pickled: bytes, demand: Demand) -> None:
        super().plan(pickle.loads(pickled), demand)  # noqa: S301  (another rank of this job has made it)

    def _prepare(self, courses: Courses, size: int, outcomes: Outcomes, num_known: int) -> ExampleGraph | None:
        shape = [one.courses for one in self._findings.shapes.values()].index(courses)
        graph: ExampleGraph | None = self._ask(_Trial("_run_prepare", (shape, size, outcomes, num_known)))
        return graph

    def _run_prepare(self, shape: int, size: int, outcomes: Outcomes, num_known: int) -> ExampleGraph | None:
        graph = super()._prepare(list(self._findings.shapes.values())[shape].courses, size, outcomes, num_known)
        if graph is not None:
            self._graphs[graph] = graph.fit(size)
        return graph

    def _classify(self, graph: ExampleGraph, size: int) -> None:
        if not graph.compile(size).program.looped:  # it might raise on one rank alone
            self._ask(_Trial("_run_classify", (list(self._graphs).index(graph), size)))

    def _run_classify(self, number: int, size: int) -> None:
        super()._classify(list(self._graphs)[number], size)

    def _choose_size(self, _shape: Any, _path: str, _prepare: Any, demand: Demand) -> int:
        """The demand's limit fits into memory. Measured costs would differ between the ranks."""
        return demand.fit(max(2, demand.expected / 4))


def _fill_padding(graph: ExampleGraph, size: int) -> FixedPass:
    first = np.zeros(1, np.int64)
    route = Route(PassPlan(GRAPH, size), Stack(stack([graph.single]), [-1], [0]), graph)
    return route.fill_slots(first, first, size).as_padding()
