"""A masked round resumes its session and yields the exact sum after SIGKILL to the server in any phase."""

from __future__ import annotations

import pytest
from kill_sweep import (
    FIVE,
    MASKING_KINDS,
    find_states,
    make_secure_plan,
    omit_plain,
)

pytestmark = [pytest.mark.faults, pytest.mark.slow]

PLAN = make_secure_plan(5)
SESSION_STEPS = [
    "opening secure aggregation",
    *(f"recording {kind}" for kind in MASKING_KINDS),
    *(f"recording {kind} #5" for kind in MASKING_KINDS),
    *(f"closing {kind}" for kind in MASKING_KINDS[:-1]),
    "deleting secure aggregation sessions",
]
# Plain rounds have these steps too, but here recovery must also open, replay or delete a session.
ROUND_STEPS = [
    *("opening round", "writing an upload", "storing an upload", "recording the train response #5"),
    *("closing round", "writing the model", "committing round"),
]


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(FIVE)
    return sweep


@pytest.mark.sample
def test_cases_cover_all_states(sweep):
    sweep.assert_mean(sweep.trace(PLAN), FIVE)
    steps = sweep.steps[: sweep.steps.index("setting run to finished")]
    assert find_states(omit_plain(steps)) == set(SESSION_STEPS)


@pytest.mark.sample("recording MASKED #5")
@pytest.mark.parametrize("step", SESSION_STEPS + ROUND_STEPS)
def test_killed_server_resumes(sweep, step):
    sweep.assert_mean(sweep.run(PLAN, server=step), FIVE)
    assert len(sweep.list_trained()) == len(FIVE)
