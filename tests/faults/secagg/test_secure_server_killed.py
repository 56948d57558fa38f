"""A masked round resumes its session and yields the exact sum after SIGKILL to the server in any phase."""

from __future__ import annotations

from contextlib import suppress

import pytest
from foedus.errors import FoedusError
from foedus.protos.v1 import operations_pb2
from foedus.server.api.operator import ask

pytestmark = [pytest.mark.faults, pytest.mark.slow]

MESSAGE = "recording a message of"
# Five keys and a close, five shares and a close, and so on: the first, the last and the close of each phase.
MESSAGES = sorted({6 * phase + which for phase in range(5) for which in (0, 4, 5)} - {29})
OTHERS = (
    "creating a run",
    "opening round",
    "opening secure aggregation",
    "replace",  # the model and the updates appear under their names
    "fsync",
    "recording a in",
    "closing round",
    "committing round",
    "deleting secure aggregation",
)
CASES = [(MESSAGE, number) for number in MESSAGES] + [(name, 0) for name in OTHERS] + [("replace", -1), ("fsync", -1)]


class Sweep:
    """One federation for all cases: each submits a run, loses the server at a step, and starts it again."""

    def __init__(self, mortal, secure):
        self.mortal, self.trial, self.fed, self.secure = mortal, mortal.trial, mortal.fed, secure
        mortal.start_server()
        secure.add_sites(self.trial)
        secure.start_together(self.trial)
        self.run_once(0)
        self.steps = mortal.steps()

    def runs(self):
        reply = ask(self.fed.operator, lambda stub: stub.ListRuns(operations_pb2.ListRunsRequest()))
        return {run.id for run in reply.runs}

    def run_once(self, kill_at):
        """A whole run, whose server is killed at a step and started again; it ends in the exact mean."""
        before, start = self.runs(), next(self.mortal.starts)
        done = len(self.secure.trained(self.trial))
        self.mortal.server_dies_at(kill_at)
        plan, model, run = self.secure.secure_plan(self.trial), self.secure.initial(start), ""
        with suppress(FoedusError):  # it may die before it answers
            run = self.fed.submit(plan, model)
        if kill_at:
            self.mortal.dies("server")
            self.mortal.start_server()
            created = self.runs() - before
            run = created.pop() if created else self.fed.submit(plan, model)
        self.mortal.is_the_mean(run, start, *self.secure.VALUES.values())
        assert set(self.trial.verdicts(run, 1).values()) == {"accepted"}
        assert len(self.secure.trained(self.trial)) == done + len(self.secure.VALUES)


@pytest.fixture(scope="module")
def sweep(tmp_path_factory, module_trial, secure):
    return Sweep(secure.Mortal(module_trial(tmp_path_factory.mktemp("sweep"))), secure)


def test_the_steps_are_those_of_a_masked_round(sweep):
    assert len(sweep.secure.numbered(sweep.steps, MESSAGE, "")) == 2 * (5 * 5 + 4)
    assert all(any(name in step for step in sweep.steps) for name in OTHERS)


@pytest.mark.sample("recording a message of-16-after")
@pytest.mark.parametrize("side", ["before", "after"])
@pytest.mark.parametrize(("name", "which"), CASES)
def test_killed_around(sweep, name, which, side):
    if name in ("replace", "fsync"):
        side = name  # such a step is counted once, before it is done
    sweep.run_once(sweep.secure.numbered(sweep.steps, name, side)[which])
