"""Observe the passes of DP-SGD's steps and the group passes of private evaluation, and choose their path."""

import math
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import numpy as np
import torch
from foedus.client_sdk.dpsgd import step
from foedus.client_sdk.dpsgd.batching import merging
from foedus.client_sdk.dpsgd.checks.path_trial import LOOP, VMAP
from foedus.client_sdk.dpsgd.passes.fixed import FixedPass, PassPlan
from foedus.client_sdk.dpsgd.passes.planning import Planner, TrialPlanner
from foedus.client_sdk.dpsgd.passes.replay import Replayer
from foedus.client_sdk.tasks import mapped_evaluation
from foedus.client_sdk.tasks.mapped_evaluation import EvaluationPasses
from torch.utils.checkpoint import checkpoint


@dataclass
class Pass:
    """One attempt to run some examples. ``members`` are their indices, and ``error`` is the type that it raised."""

    path: str
    members: list[int]
    num_slots: int
    trains: bool
    error: type | None = None
    is_replayed: bool = False


class Passes(list):
    """The passes so far. A loss can read ``current``, which is None outside a pass and for a synthetic example."""

    current = None

    @property
    def paths(self):
        """The paths of the passes that have succeeded."""
        return {one.path for one in self if one.error is None}

    @property
    def members(self):
        """The examples of the passes that have succeeded, sorted."""
        return sorted(member for one in self if one.error is None for member in one.members)

    def run(self, part, function, *arguments, trains):
        path = part.plan.path if isinstance(part, FixedPass) else LOOP
        self.current = observed = Pass(path, list(map(int, part.members[: part.size])), part.num_slots, trains)
        self.append(observed)
        try:
            return function(*arguments)
        except Exception as error:
            observed.error = type(error)
            raise
        finally:
            self.current = None


@contextmanager
def observe_passes(*, collisions=True):
    """Yield the ``Passes`` of this process. They omit the trials of each shape, and include a rehearsal's step.

    Without ``collisions``, example i draws slot i modulo the size of the pass. The number of passes is then not random.
    """
    passes = Passes()
    accumulate, replay = step.accumulate, Replayer.replay
    prepare, prepare_trial = EvaluationPasses.prepare, EvaluationPasses.prepare_trial

    def observe_step(model, losses, outputs, parts, clip, *others, **options):
        def observe_clip(part, bound):
            return passes.run(part, clip, part, bound, trains=True) if part.members else clip(part, bound)

        return accumulate(model, losses, outputs, parts, observe_clip, *others, **options)

    def observe_replay(self, part):
        observed, passes.current = passes.current, None
        gradients = replay(self, part)
        passes.current, observed.is_replayed = observed, gradients is not None
        return gradients

    def observe_evaluation(self, part):
        return partial(passes.run, part, prepare(self, part), trains=False)

    def hide_trial(self, part):
        with patch.object(EvaluationPasses, "prepare", prepare):
            return prepare_trial(self, part)

    with ExitStack() as stack:
        stack.enter_context(patch.object(step, "accumulate", observe_step))
        stack.enter_context(patch.object(Replayer, "replay", observe_replay))
        stack.enter_context(patch.multiple(EvaluationPasses, prepare=observe_evaluation, prepare_trial=hide_trial))
        for module in () if collisions else (merging, mapped_evaluation):
            stack.enter_context(patch.object(module, "draw_slots", lambda _key, members: np.array(members, np.uint64)))
        yield passes


def skip_trials():
    """Return a context in which every shape starts under ``vmap``, as if its trial had missed what the task does."""

    def plan(_self, _single, demand):
        return PassPlan(VMAP, demand.fit(math.inf))

    return patch.multiple(TrialPlanner, plan=plan, fill=Planner.fill)


def add_checkpoint(loss):
    """Return an equal loss that ``vmap`` refuses. As ``example_losses``, it takes the batched path if the model can."""
    return lambda model, batch: checkpoint(torch.mul, loss(model, batch), 1.0, use_reentrant=False)
