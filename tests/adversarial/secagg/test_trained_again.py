"""Repeated starts: restarted sites remember the survivors they acknowledged when a model is offered again."""

from __future__ import annotations

import numpy as np
import pytest
from faulty_sites import deals_shares_of_another_seed
from foedus.protos.messages import Phase
from real_sites import serving
from secure_trial import SecureTrial, secure_plan

pytestmark = [pytest.mark.adversarial, pytest.mark.slow]

HONEST = (0.5, 0.75, 1.0, 0.625, 0.875, 0.6875, 0.8125, 0.75, 0.5625)
POLICY = "secure = { colluding_percent = 10, trainings_per_model = 2 }\n"


def plan_for(minimum):
    return secure_plan(cohort={"minimum": minimum, "deadline_seconds": 30}, secure={"colluders": 1})


@pytest.fixture
async def spent(tmp_path, monkeypatch):
    """Ten sites that have stopped after their sum was opened in vain."""
    async with SecureTrial(tmp_path) as trial:
        await trial.enrol(*HONEST, 0.7, policy=POLICY)
        trial.sign()
        deals_shares_of_another_seed(monkeypatch, trial.homes[-1], lambda state: True)
        async with serving(trial.local, *trial.homes):
            run = await trial.submit(plan_for(10))
            shown = await trial.local.ended(run)
        assert [round.state for round in shown.rounds] == ["spent"]
        await trial.until(lambda: not len(trial.local.fed.sessions), "all are gone")
        parts = trial.local.fed.participations.in_phase(run, 1, Phase.TRAIN)
        assert [part.summed for part in parts] == [True] * 10
        yield trial


def reasons(trial, run):
    return {part.reason for part in trial.local.fed.participations.in_phase(run, 1, Phase.TRAIN)}


@pytest.mark.usefixtures("without_review")
async def test_sites_refuse_reuse_with_nearly_the_same_cohort(spent):
    trial = spent
    for resting in (0, 1, 3):  # the spoiler is one of them
        asked = trial.homes[: 10 - resting]
        async with serving(trial.local, *asked):
            run = await trial.submit(plan_for(len(asked)))
            shown = await trial.local.ended(run)
        assert shown.state == "failed"
        told = f"{resting} of the 10 sites in that sum are excluded now, expected at least 4"
        assert any(told in reason for reason in reasons(trial, run)), reasons(trial, run)
        assert "accepted" not in set(trial.verdicts(run).values())
        await trial.until(lambda: not len(trial.local.fed.sessions), "all are gone")


async def test_model_is_reused_once_if_enough_sites_are_excluded(spent):
    trial = spent
    asked = trial.homes[:6]
    async with serving(trial.local, *asked):
        run = await trial.submit(plan_for(6))
        shown = await trial.local.ended(run)
        assert shown.state == "finished"
        assert shown.reason.endswith("(1 of 1 rounds: not connected)")
        model = trial.local.model(shown.last_sha256).trainable_D
        np.testing.assert_array_less(np.abs(model - 0.75), 0.26)
        again = await trial.local.ended(await trial.submit(plan_for(6)))
    assert again.state == "failed"
    assert ("model-reused" in again.reason, list(again.rounds)) == (True, [])
