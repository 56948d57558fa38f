"""The ``groups``, ``sketch`` and ``shares`` modes resume after SIGKILL to the server or a site in any phase.

The same session continues, and the sum is exact.
"""

from __future__ import annotations

import pytest
from kill_sweep import (
    MASKING_KINDS,
    SCALE,
    SIX,
    find_phases,
    list_phases,
    make_secure_plan,
    omit_plain,
    omit_session,
)

pytestmark = [pytest.mark.faults, pytest.mark.slow]

# The mean of any five is a multiple of 1 / SCALE.
TEN = {**{site: 0.625 * place for place, site in enumerate("abcdefghi", -4)}, "x": 3.125}
VALUES = {"groups": TEN, "sketch": SIX, "shares": SIX}
SERVER_STEPS = {
    "groups": list_phases(MASKING_KINDS, 10),
    "sketch": list_phases(("KEYS", "SHARES", "MASKED", "DEAL", "AGREE", "PRODUCTS", "ACK", "SUM"), 6),
    "shares": list_phases(("KEYS", "DEAL", "AGREE", "CONFIRM", "PRODUCTS", "ACK", "SUM"), 6),
}
MASKING = ("KEYS_SENT", "SHARES_SENT", "DELIVERED", "MASKED")
SITE_STEPS = {
    "groups": [*MASKING, "ACKED", "REVEALED"],
    "sketch": [*MASKING, "SETTLED", "DEALT", "AGREED", "ANSWERED", "ACKED", "REVEALED"],
    "shares": ["KEYS_SENT", "SETTLED", "DEALT", "AGREED", "CONFIRMED", "ANSWERED", "ACKED", "REVEALED"],
}


def make_plan(mode):
    secure = {"group_size": 5} if mode == "groups" else {"wrong_holders": 0}
    return make_secure_plan(
        len(VALUES[mode]), protection=mode, aggregator={"name": "mean"}, secure={"scale": SCALE, **secure}
    )


def list_cases(steps):
    return [(mode, step) for mode in steps for step in steps[mode]]


@pytest.fixture(scope="module")
def ten(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(TEN)
    return sweep


@pytest.fixture(scope="module")
def six(new_sweep):
    sweep = new_sweep()
    sweep.add_sites(SIX)
    return sweep


@pytest.fixture
def sweep(request, mode):
    return request.getfixturevalue("ten" if mode == "groups" else "six")


@pytest.mark.parametrize("mode", VALUES)
def test_cases_cover_all_states(sweep, mode):
    sweep.assert_mean(sweep.trace(make_plan(mode)), VALUES[mode])
    assert find_phases(sweep.steps) == set(SERVER_STEPS[mode])
    assert omit_session(omit_plain(sweep.steps)) == []
    assert sweep.site_steps == SITE_STEPS[mode]


@pytest.mark.parametrize(("mode", "step"), list_cases(SERVER_STEPS))
def test_killed_server_resumes(sweep, mode, step):
    sweep.assert_mean(sweep.run(make_plan(mode), server=step), VALUES[mode])


@pytest.mark.parametrize(("mode", "step"), list_cases(SITE_STEPS))
def test_killed_site_resumes(sweep, mode, step):
    sweep.assert_mean(sweep.run(make_plan(mode), site=step), VALUES[mode])
