"""Observe the passes of DP-SGD's steps and the graphs' passes of private evaluation, and choose their path."""

from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from unittest.mock import patch

import numpy as np
import torch
from foedus.client_sdk.dpsgd import step
from foedus.client_sdk.dpsgd.batching import merging
from foedus.client_sdk.dpsgd.checks.metadata import strip_metadata
from foedus.client_sdk.dpsgd.checks.passes import read_templates, trial_mode
from foedus.client_sdk.dpsgd.loading.sampling import GRAPH, LOOP
from foedus.client_sdk.dpsgd.passes.fixed import FixedPass
from foedus.client_sdk.dpsgd.passes.planning import TrialPlanner
from foedus.client_sdk.dpsgd.passes.slots import Demand
from foedus.client_sdk.dpsgd.passes.training import TrainingPasses
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper
from foedus.client_sdk.dpsgd.runner import Runner
from foedus.client_sdk.dpsgd.tracing.recording import call_on_rows
from foedus.client_sdk.tasks import mapped_evaluation
from foedus.client_sdk.tasks.mapped_evaluation import MappedEvaluation
from foedus.client_sdk.training.batch_types import map_batch


@dataclass
class Pass:
    """One attempt to run some examples. ``members`` are the indices of those that met the graph's conditions.

    ``shapes`` is the task's batch with a shape for each tensor. ``error`` is the type that the pass raised.
    """

    path: str
    members: list[int]
    num_slots: int
    trains: bool
    shapes: object
    error: type | None = None


class Passes(list):
    """The passes so far. ``current`` is None outside a pass, and so in every trace."""

    current = None

    @property
    def paths(self):
        """The paths of the passes that have succeeded."""
        return {one.path for one in self if one.error is None and one.members}

    @property
    def members(self):
        """The examples of the passes that have succeeded, sorted."""
        return sorted(member for one in self if one.error is None for member in one.members)

    def run(self, part, function, *arguments, trains):
        path = part.route.plan.path if isinstance(part, FixedPass) else LOOP
        first = int(path == GRAPH)
        shapes = map_batch(lambda leaf: leaf.shape[first:] if torch.is_tensor(leaf) else None, part.batch)
        self.current = observed = Pass(path, list(map(int, part.members[: part.size])), part.num_slots, trains, shapes)
        self.append(observed)
        try:
            return function(*arguments)
        except Exception as error:
            observed.error = type(error)
            raise
        finally:
            self.current = None


@contextmanager
def observe_passes(*, collisions=True, conditions=True):
    """Yield the ``Passes`` of this process. They omit the trials of each shape, and include a rehearsal's step.

    Without ``collisions``, example i draws slot i modulo the size of the pass. The number of passes is then not random.
    Without ``conditions``, a pass also lists the examples that have failed one, and the device is not waited for.
    """
    passes = Passes()
    accumulate, note, run_pass = step.accumulate, TrialPlanner.note, MappedEvaluation._run_pass

    def observe_step(model, losses, outputs, parts, clip, *others, **options):
        def observe_clip(part, bound):
            return passes.run(part, clip, part, bound, trains=True) if part.members else clip(part, bound)

        return accumulate(model, losses, outputs, parts, observe_clip, *others, **options)

    def observe_conditions(self, part, readings_BK):
        with torch._C._DisableTorchDispatch():
            routes = part.route.graph.route(readings_BK.cpu().double().numpy()[part.slots]) if conditions else {}
        failed = {part.members[place] for places in routes.values() for place in places}
        passes.current.members = [member for member in passes.current.members if member not in failed]
        note(self, part, readings_BK)

    def observe_evaluation(self, part):
        return passes.run(part, run_pass, self, part, trains=False)

    with ExitStack() as stack:
        stack.enter_context(patch.object(step, "accumulate", observe_step))
        stack.enter_context(patch.object(TrialPlanner, "note", observe_conditions))
        stack.enter_context(patch.object(MappedEvaluation, "_run_pass", observe_evaluation))
        for module in () if collisions else (merging, mapped_evaluation):
            stack.enter_context(patch.object(module, "draw_slots", lambda _key, members: np.array(members, np.uint64)))
        yield passes


def find_plan(model, data, losses):
    """Return the plan for the shape of the first example, with its ``path`` and ``reason``."""
    runner, demand = Runner(model), Demand(8, 8, 8, has_one_shape=True)
    with trial_mode(runner, data):
        planner = TrialPlanner(TrainingPasses(runner, losses, data, GraphClipper(model)), {})
        single = next(read_templates(data)).single
        return planner.plan(strip_metadata(single) if planner.may_strip(single, demand) else single, demand)


def tap(function, values_B):
    """Call ``function`` with the rows of all slots in each pass, on any path, as if it were a kernel.

    Return a zero for each row, which the loss must add. ``function`` must be the same object in every call.
    """
    return call_on_rows(_call_with_rows, [values_B.detach()], function)[0]


def _call_with_rows(rows, function):
    function(rows[0])
    return [torch.zeros(len(rows[0]), device=rows[0].device)]


def hide_from_graph(loss):
    """Return an equal loss that cannot be traced. As ``example_losses``, it takes the batched path if the model can."""

    def compute(model, batch):
        values = loss(model, batch)
        values.detach().cpu().float().numpy()
        return values

    return compute
