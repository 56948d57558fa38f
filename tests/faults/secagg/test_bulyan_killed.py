"""Bulyan over secret shares resumes with the same session and groups after SIGKILL to the server or a site.

The process is killed while the selected sites are grouped and the group sums are reconstructed.
"""

from __future__ import annotations

from itertools import pairwise

import pytest
from foedus.plan import AggregatorPlan, Cohort, SecureAggregation

pytestmark = [pytest.mark.faults, pytest.mark.slow]

# Of 14 sites the first stage leaves out two where f = 0: the one that is far off, and of those that are alike whichever
# comes last, for the last choice is one of two that are equally near to each other. Any groups give the same update.
ALIKE, APART = "abcdefghijklx", "z"
VALUES = dict.fromkeys(ALIKE, 0.5) | {APART: 30.0}
PHASES = ("KEYS", "DEALS", "AGREEMENTS", "CONFIRMATIONS", "PRODUCTS", "ACKS", "SUMS")
POLICY = """
[secure]
min_sites = 4
min_survivors = 4
colluding_percent = 5
colluding_percent_in_groups = 5
regrouping = true
"""


class Trial:
    """One federation for all cases."""

    def __init__(self, made, secure):
        self.made, self.secure = made, secure
        made.start_server()
        secure.add_sites(made.trial, values=VALUES)
        for site in VALUES:
            policy = made.trial.folder / site / "policy.toml"
            policy.write_text(policy.read_text() + POLICY)
        secure.start_together(made.trial, tuple(site for site in VALUES if site != "x"))
        made.start_x()
        self.end_in_the_update_of_most(*self.submit())
        steps = made.steps()
        self.numbers = {side: secure.numbered(steps, secure.MESSAGE, side) for side in ("before", "after")}

    def submit(self, server_dies_at=0):
        self.made.server_dies_at(server_dies_at)
        start, n = next(self.made.starts), len(VALUES)
        plan = self.secure.secure_plan(self.made.trial).model_copy(
            update={
                "protection": "shares",
                "cohort": Cohort(count=n, deadline_seconds=60),
                "aggregator": AggregatorPlan(name="bulyan", f=0),
                "secure": SecureAggregation(
                    clip_norm=200, scale=self.secure.SCALE, colluders=1, min_sites=4, group_size=4, wrong_holders=0
                ),
            }
        )
        return self.made.fed.submit(plan, self.secure.initial(start)), start

    def end_in_the_update_of_most(self, run, start):
        self.made.is_the_mean(run, start, VALUES["a"])
        verdicts = self.made.trial.verdicts(run, 1)
        assert verdicts.pop(APART) == "rejected"
        assert sorted(verdicts.values()) == ["accepted"] * (len(ALIKE) - 1) + ["rejected"]


@pytest.fixture(scope="module")
def trial(tmp_path_factory, module_trial, secure):
    return Trial(secure.Mortal(module_trial(tmp_path_factory.mktemp("bulyan"))), secure)


def test_the_steps_are_those_of_such_a_round(trial):
    assert len(trial.numbers["before"]) == len(PHASES) * (len(VALUES) + 1) - 1
    assert all(one < other for one, other in pairwise(trial.numbers["after"]))


@pytest.mark.parametrize("side", ["before", "after"])
@pytest.mark.parametrize(
    ("phase", "which"),
    [
        ("PRODUCTS", "end"),
        ("ACKS", "first"),
        ("ACKS", "end"),
        ("SUMS", "first"),
        ("SUMS", "last"),
    ],
)
def test_a_server_killed_around_a_message_opens_the_same_groups(trial, phase, which, side):
    last = len(VALUES)
    number = PHASES.index(phase) * (last + 1) + {"first": 0, "last": last - 1, "end": last}[which]
    run, start = trial.submit(trial.numbers[side][number])
    trial.made.dies("server")
    trial.made.start_server()
    trial.end_in_the_update_of_most(run, start)


@pytest.mark.parametrize("side", ["before", "after"])
@pytest.mark.parametrize("stage", ["ANSWERED", "ACKED", "REVEALED"])
def test_a_site_killed_around_a_state_answers_for_the_same_groups(trial, stage, side):
    trial.made.x_dies_at(f"{stage} {side}")
    run, start = trial.submit()
    trial.made.dies("x")
    trial.made.start_x()
    trial.end_in_the_update_of_most(run, start)
