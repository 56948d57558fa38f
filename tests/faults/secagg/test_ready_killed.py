"""Asynchronous secure aggregation resumes with the prepared updates after SIGKILL to the server or a site."""

from __future__ import annotations

import pytest
from foedus.plan import Buffer
from kill_sweep import (
    SIX,
    find_states,
    make_secure_plan,
    omit_plain,
    omit_session,
)

pytestmark = [pytest.mark.faults, pytest.mark.slow]

COHORT = {"minimum": 6, "quorum": 5, "deadline_seconds": 60}
PLAN = make_secure_plan(6, cohort=COHORT, coordinator="asynchronous", buffer=Buffer(size=6))
PREPARING = [
    "asking to prepare",
    "recording the prepare response",
    "recording the prepare response #6",
    "requesting prepared updates",
]


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(SIX, policy="[secure]\nmixed_models = true\nexample_weights = true")
    return sweep


def test_cases_cover_all_states(sweep):
    sweep.assert_mean(sweep.trace(PLAN), SIX, dithered=True)
    assert find_states(omit_session(omit_plain(sweep.steps))) == set(PREPARING)


@pytest.mark.parametrize("step", ["opening round", *PREPARING, "recording SHARES", "recording ACK", "closing round"])
def test_killed_server_resumes(sweep, step):
    sweep.assert_mean(sweep.run(PLAN, server=step), SIX, dithered=True)
    assert len(sweep.list_trained()) == len(SIX)


@pytest.mark.parametrize("step", ["before KEYS_SENT", "MASKED", "ACKED"])
def test_killed_site_resumes(sweep, step):
    sweep.assert_mean(sweep.run(PLAN, site=step), SIX, dithered=True)
    assert len(sweep.list_trained()) == len(SIX)
