"""A round with narrow words resumes its session after SIGKILL to the server or a site while the ranges are agreed."""

import numpy as np
import pytest
from foedus.plan import Cohort, Compression

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SIZE = 1000
VALUES = {"a": 0.51, "b": -1.03, "c": 2.07, "x": 4.11}


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(VALUES, size=SIZE)
    return sweep


def make_plan(sweep, deadline_seconds=60.0):
    cohort = Cohort(minimum=4, quorum=3, deadline_seconds=deadline_seconds)
    return sweep.trial.plan(1, cohort=cohort, protection="masks", compression=Compression(name="bf16"))


def check(sweep, run, sites="abcx", *, is_narrow=True):
    notices = {notice.code for notice in sweep.trial.finished(run).notices}
    assert ("secagg_uncompressed" not in notices) == is_narrow
    expected = sweep.start + np.mean([VALUES[site] for site in sites])
    np.testing.assert_allclose(sweep.trial.model(run), expected, atol=1e-3)
    assert len(sweep.list_trained()) == len(VALUES)
    sweep.assert_same_session(run)


@pytest.mark.parametrize("step", ["recording READY", "recording VOTE", "recording MASKED"])
def test_killed_server_resumes(sweep, step):
    check(sweep, sweep.run(make_plan(sweep), server=step))


@pytest.mark.parametrize("step", ["before READY", "READY", "VOTED", "RANGED", "MASKED"])
def test_killed_site_resumes(sweep, step):
    check(sweep, sweep.run(make_plan(sweep), site=step))


@pytest.mark.parametrize(("step", "is_narrow"), [("VOTED", False), ("RANGED", True)])
def test_round_finishes_without_a_killed_site(sweep, step, is_narrow):
    sweep.kill_at(step, "x")
    run = sweep.submit(make_plan(sweep, deadline_seconds=5.0))
    sweep.wait_for_kill("x")
    check(sweep, run, "abc", is_narrow=is_narrow)
    sweep.start_site()
