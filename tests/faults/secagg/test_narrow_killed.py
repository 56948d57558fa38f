"""A round with narrow words resumes its session after SIGKILL to the server or a site while the ranges are agreed."""

import numpy as np
import pytest
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.plan import Cohort, Compression

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SIZE = 1000
VALUES = {"a": 0.51, "b": -1.03, "c": 2.07, "x": 4.11}
PHASES = ("keys", "shares", "ready", "votes", "masked")


class Four:
    """Three sites in one process and the site x, which use error feedback. Three are enough."""

    def __init__(self, trial, secure):
        self.trial, self.secure, self.mortal = trial, secure, secure.Mortal(trial)
        self.mortal.start_server()
        for site, value in VALUES.items():
            trial.add(site, value, start=False, size=SIZE)
        trial.fed.sign_roster()
        secure.start_together(trial, "abc")
        self.mortal.start_x()
        self.check(self.submit())
        self.steps = self.mortal.steps()

    def submit(self, server_dies_at=0, deadline_seconds=60.0):
        self.mortal.server_dies_at(server_dies_at)
        self.start, self.num_trained = next(self.mortal.starts), len(self.secure.trained(self.trial))
        cohort = Cohort(minimum=4, quorum=3, deadline_seconds=deadline_seconds)
        plan = self.trial.plan(1, cohort=cohort, protection="masks", compression=Compression(name="bf16"))
        arrays = {"w": np.full(SIZE, self.start, np.float32)}
        return self.trial.fed.submit(plan, Model.of(infer_layout(arrays), arrays))

    def check(self, run, sites="abcx", *, is_narrow=True):
        notices = {notice.code for notice in self.trial.finished(run).notices}
        assert ("secagg_uncompressed" not in notices) == is_narrow
        expected = self.start + np.mean([VALUES[site] for site in sites])
        np.testing.assert_allclose(self.trial.model(run), expected, atol=1e-3)
        assert self.secure.attempts(self.trial, run) == [1]
        assert len(self.secure.trained(self.trial)) == self.num_trained + len(VALUES)
        self.secure.nobody_said_two_things(self.trial)


@pytest.fixture(scope="module")
def four(tmp_path_factory, module_trial, secure):
    return Four(module_trial(tmp_path_factory.mktemp("four")), secure)


@pytest.mark.parametrize(
    ("phase", "message", "side"),
    [
        ("ready", 3, "before"),
        ("ready", 4, "after"),
        ("votes", 3, "before"),
        ("votes", 4, "after"),
        ("masked", 1, "after"),
    ],
)
def test_killed_server_resumes(four, phase, message, side):
    """Each phase records the messages 0 to 3 of the sites, and its end as message 4."""
    run = four.submit(four.secure.numbered(four.steps, four.secure.MESSAGE, side)[5 * PHASES.index(phase) + message])
    four.mortal.dies("server")
    four.mortal.start_server()
    four.check(run)


@pytest.mark.parametrize("order", ["READY before", "READY after", "VOTED after", "RANGED after", "MASKED after"])
def test_killed_site_resumes(four, order):
    four.mortal.x_dies_at(order)
    run = four.submit()
    four.mortal.dies("x")
    four.mortal.start_x()
    four.check(run)


@pytest.mark.parametrize(("order", "is_narrow"), [("VOTED before", False), ("RANGED after", True)])
def test_round_finishes_without_a_killed_site(four, order, is_narrow):
    four.mortal.x_dies_at(order)
    run = four.submit(deadline_seconds=5.0)
    four.mortal.dies("x")
    four.check(run, "abc", is_narrow=is_narrow)
    four.mortal.start_x()
