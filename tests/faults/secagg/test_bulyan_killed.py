"""Bulyan over secret shares resumes with the same session and groups after SIGKILL to the server or a site.

The process is killed while the selected sites are grouped and the group sums are reconstructed.
"""

from __future__ import annotations

import pytest
from foedus.plan import AggregatorPlan, Cohort, SecureAggregation
from kill_sweep import (
    SCALE,
    list_phases,
    make_secure_plan,
)

pytestmark = [pytest.mark.faults, pytest.mark.slow]

# Of 14 sites the first stage leaves out two where f = 0: the one that is far off, and of those that are alike whichever
# comes last, for the last choice is one of two that are equally near to each other. Any groups give the same update.
ALIKE, APART = "abcdefghijklx", "z"
VALUES = dict.fromkeys(ALIKE, 0.5) | {APART: 30.0}
POLICY = """
[secure]
min_sites = 4
min_survivors = 4
colluding_percent = 5
colluding_percent_in_groups = 5
regrouping = true
"""
PLAN = make_secure_plan(
    len(VALUES),
    protection="shares",
    cohort=Cohort(count=len(VALUES), deadline_seconds=60),
    aggregator=AggregatorPlan(name="bulyan", f=0),
    secure=SecureAggregation(clip_norm=200, scale=SCALE, colluders=1, min_sites=4, group_size=4, wrong_holders=0),
)


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(VALUES, POLICY)
    return sweep


def check(sweep, run):
    assert sweep.trial.model(run).tolist() == [sweep.start + VALUES["a"]] * 4
    sweep.assert_same_session(run)
    verdicts = sweep.trial.verdicts(run, 1)
    assert verdicts.pop(APART) == "rejected"
    assert sorted(verdicts.values()) == ["accepted"] * (len(ALIKE) - 1) + ["rejected"]


@pytest.mark.parametrize("step", ["before closing PRODUCTS", *list_phases(("ACK", "SUM"), len(VALUES))])
def test_killed_server_opens_the_same_groups(sweep, step):
    check(sweep, sweep.run(PLAN, server=step))


@pytest.mark.parametrize("step", ["ANSWERED", "ACKED", "REVEALED"])
def test_killed_site_answers_for_the_same_groups(sweep, step):
    check(sweep, sweep.run(PLAN, site=step))
