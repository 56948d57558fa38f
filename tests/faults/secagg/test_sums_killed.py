"""The ``groups``, ``sketch`` and ``shares`` modes resume after SIGKILL to the server or a site.

The same session continues, and the sum is exact. The tests of the state machines restart them in every phase.
"""

from __future__ import annotations

import pytest
from kill_sweep import SCALE, SIX, make_secure_plan

pytestmark = [pytest.mark.faults, pytest.mark.slow]

# The mean of any five is a multiple of 1 / SCALE.
TEN = {**{site: 0.625 * place for place, site in enumerate("abcdefghi", -4)}, "x": 3.125}
VALUES = {"groups": TEN, "sketch": SIX, "shares": SIX}
SERVER_STEPS = {"groups": "recording UNMASK", "sketch": "recording SUM", "shares": "recording SUM"}
SITE_STEPS = {"groups": "MASKED", "sketch": "SETTLED", "shares": "DEALT"}


def make_plan(mode):
    secure = {"group_size": 5} if mode == "groups" else {"wrong_holders": 0}
    return make_secure_plan(
        len(VALUES[mode]), protection=mode, aggregator={"name": "mean"}, secure={"scale": SCALE, **secure}
    )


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


@pytest.mark.parametrize(("mode", "step"), SERVER_STEPS.items())
def test_killed_server_resumes(sweep, mode, step):
    sweep.assert_mean(sweep.run(make_plan(mode), server=step), VALUES[mode])


@pytest.mark.parametrize(("mode", "step"), SITE_STEPS.items())
def test_killed_site_resumes(sweep, mode, step):
    sweep.assert_mean(sweep.run(make_plan(mode), site=step), VALUES[mode])
