"""Switching on masks with default plans and policies, and what stays strict."""

from __future__ import annotations

import numpy as np
import pytest
from loopback import plan
from real_sites import serving
from secure_trial import VALUES, secure_trial


@pytest.fixture
async def trial(tmp_path):
    async with secure_trial(tmp_path) as made:
        yield made


async def assert_mean(trial, run, values):
    shown = await trial.local.ended(run)
    assert (shown.state, shown.reason) == ("finished", "")
    np.testing.assert_allclose(trial.local.model(shown.last_sha256).trainable_D, np.mean(values), atol=1e-3)
    return {notice.code: notice.text for notice in shown.notices}


@pytest.mark.parametrize(
    ("num_sites", "settings"),
    [
        (3, {"cohort": {"minimum": 2}}),
        (4, {"cohort": {"minimum": 4}}),
        (3, {"cohort": {}, "coordinator": "asynchronous", "buffer": {"size": 2}}),
    ],
)
async def test_default_sites_without_roster_key_run_twice_from_one_model(trial, num_sites, settings):
    homes = await trial.enrol(*VALUES[:num_sites])
    for home in homes:
        home.roster_key.unlink()
    trial.sign()
    async with serving(trial.local, *homes):
        for _ in range(2):
            await assert_mean(trial, await trial.submit(plan(protection="masks", **settings)), VALUES[:num_sites])
    assert not any(home.roster_key.exists() for home in homes)


async def test_quorum_of_three_survives_one_refusal_among_four(trial):
    await trial.enrol(*VALUES[:3])
    await trial.enrol(8.0, policy='protections = ["masks"]\n', names=("strict",))
    trial.sign()
    async with serving(trial.local, *trial.homes):
        run = await trial.submit(plan(protection="masks", cohort={"minimum": 4, "quorum": 3}))
        await assert_mean(trial, run, VALUES[:3])
    assert "min_sites is 3, this site expects 5" in trial.reason(run, "strict")
