"""SIGKILL to the server as a round aborts after unmasking: the abort is recorded once, and the run resumes."""

from __future__ import annotations

import numpy as np
import pytest
from kill_sweep import (
    make_secure_plan,
)

pytestmark = [pytest.mark.faults, pytest.mark.slow]

VALUES = {f"site-{n}": n / 8 for n in range(9)} | {"eve": 7.0}
PLAN = make_secure_plan(
    10,
    rounds=2,
    cohort={"minimum": 10, "deadline_seconds": 60},
    secure={"colluders": 1},
    max_failed_rounds=1,
)
STEPS = [
    "before ending round",
    "ending round",
    "deleting secure aggregation sessions",
    "round 2: opening round",
    "round 2: opening secure aggregation",
]


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(VALUES, "[secure]\ncolluding_percent = 10\ntrainings_per_model = 2", launcher="spoiling_sites.py")
    return sweep


@pytest.mark.parametrize("step", STEPS)
def test_killed_server_resumes(sweep, step):
    scored = sweep.trial.sites()["eve"].rounds_judged
    run = sweep.run(PLAN, server=step)
    shown = sweep.fed.show(run)
    assert [round.state for round in shown.rounds] == ["spent", "evaluated"]
    assert "faulty sites: eve" in shown.rounds[0].reason
    asked = sweep.trial.verdicts(run, 2)
    assert set(asked.values()) == {"accepted"}
    assert ("eve" in asked, len(asked)) == (False, 6)
    expected = np.full(4, np.float32(sweep.start) + np.float32(np.mean([VALUES[site] for site in asked])))
    np.testing.assert_array_equal(sweep.trial.model(run), expected)
    assert sweep.trial.sites()["eve"].rounds_judged == scored + 1
