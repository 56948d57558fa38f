"""Secure aggregation with out-of-band share files resumes after SIGKILL to the server or a site.

The same session continues from the same files, and the sum is exact.
"""

from __future__ import annotations

import pytest
from kill_sweep import SCALE, SIX, make_secure_plan

pytestmark = [pytest.mark.faults, pytest.mark.slow]

PLAN = make_secure_plan(
    6, protection="shares", aggregator={"name": "mean"}, secure={"scale": SCALE, "wrong_holders": 0}
)
# Uploads 1 to 6 are the shares, and 7 to 12 their sums.
SERVER_STEPS = ["storing an upload", "recording SUM #6"]
# At these steps, a file is in place without the state that refers to it.
SITE_STEPS = ["before DEALT", "before ACKED", "before REVEALED"]


@pytest.fixture(scope="module")
def sweep(new_sweep):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOEDUS_TESTS_SHORT_MESSAGES", "1")
        sweep = new_sweep()
        sweep.add_sites(SIX)
        yield sweep


@pytest.mark.parametrize("step", SERVER_STEPS)
def test_killed_server_resumes(sweep, step):
    sweep.assert_mean(sweep.run(PLAN, server=step), SIX)


@pytest.mark.parametrize("step", SITE_STEPS)
def test_killed_site_resumes(sweep, step):
    sweep.assert_mean(sweep.run(PLAN, site=step), SIX)
