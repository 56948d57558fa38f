"""A site killed in any phase of a masked round rejoins its session on restart, or is treated as a dropout."""

from __future__ import annotations

import numpy as np
import pytest
from kill_sweep import (
    FIVE,
    SIX,
    make_secure_plan,
)

pytestmark = [pytest.mark.faults, pytest.mark.slow]

STAGES = ["KEYS_SENT", "SHARES_SENT", "DELIVERED", "MASKED", "ACKED", "REVEALED"]
TRAINED = ["before MASKED", "MASKED", "ACKED", "REVEALED"]  # the update is in the outbox


def make_plan(deadline_seconds=60, **keys):
    return make_secure_plan(6, cohort={"minimum": 6, "quorum": 5, "deadline_seconds": deadline_seconds}, **keys)


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(SIX)
    return sweep


def test_cases_cover_all_states(sweep):
    sweep.trace(make_plan())
    assert sweep.site_steps == STAGES


@pytest.mark.sample("MASKED")
@pytest.mark.parametrize("step", ["before KEYS_SENT", "before MASKED", *STAGES])
def test_killed_site_resumes(sweep, step):
    sweep.assert_mean(sweep.run(make_plan(), site=step), SIX)
    if step in TRAINED:
        assert len(sweep.list_trained()) == len(SIX)


def test_restarted_site_adds_the_same_noise(sweep):
    """With fresh noise, the masked vector would differ from the one that the site has signed."""
    run = sweep.run(make_plan(secure={"noise": "skellam", "noise_multiplier": 0.01}), site="MASKED")
    assert set(sweep.trial.verdicts(run, 1).values()) == {"accepted"}
    sweep.assert_same_session(run)
    error = np.abs(sweep.trial.model(run) - sweep.start - np.mean(list(SIX.values())))
    assert 0 < error.max() < 8 * 0.01 * 10 * np.sqrt(6 / 3) / 6


@pytest.mark.parametrize(
    ("step", "counts"),
    [("KEYS_SENT", False), ("SHARES_SENT", False), ("MASKED", False), ("ACKED", True), ("REVEALED", True)],
)
def test_dropout_counts_if_its_update_arrived(sweep, step, counts):
    """There is one case for each message that the server can miss."""
    sweep.kill_at(step, "x")
    run = sweep.submit(make_plan(deadline_seconds=3.0))
    sweep.wait_for_kill("x")
    sweep.trial.finished(run)
    sweep.start_site()
    sweep.assert_mean(run, SIX if counts else FIVE)
    assert sweep.trial.verdicts(run, 1)["x"] == ("accepted" if counts else "absent")
    sweep.assert_mean(sweep.run(make_plan()), SIX)  # the abandoned session does not block the site
