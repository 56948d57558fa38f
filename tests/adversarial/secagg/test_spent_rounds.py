"""Rounds aborted after unmasking (state ``spent``) leave the model unchanged, and the next round starts from it."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from click.testing import CliRunner
from faulty_sites import deals_shares_of_another_seed
from foedus.cli import root
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.protos.messages import Phase, Work
from real_sites import serving
from secure_trial import SecureTrial, secure_plan

pytestmark = [pytest.mark.adversarial, pytest.mark.slow]

HONEST = (0.5, 0.75, 1.0, 0.625, 0.875, 0.6875, 0.8125, 0.75, 0.5625)
TRUSTING = "secure = { colluding_percent = 10, trainings_per_model = 2 }\n"


def masked_plan(rounds=3, **secure):
    cohort = {"minimum": 10, "deadline_seconds": 30}
    return secure_plan(cohort=cohort, secure={"colluders": 1, **secure}, rounds=rounds, max_failed_rounds=1)


@pytest.fixture
async def trial(tmp_path):
    async with SecureTrial(tmp_path) as made:
        await made.enrol(*HONEST, policy=TRUSTING)
        await made.enrol(0.7, policy=TRUSTING, names=("eve",))
        made.sign()
        yield made


async def as_an_operator_sees(trial, run):
    words = ["run", "show", run, "--operator", str(trial.local.home.operator)]
    shown = await asyncio.to_thread(CliRunner().invoke, root, words, catch_exceptions=False)
    return " ".join(shown.output.split())


def summed_in(trial, run, round):
    parts = trial.local.fed.participations.in_phase(run, round, Phase.TRAIN)
    return {part.site for part in parts if part.summed}


async def test_after_a_corrupt_sum_the_model_stands_and_all_sites_return_with_the_next_one(trial, monkeypatch):
    deals_shares_of_another_seed(monkeypatch, trial.homes[-1], lambda state: state.descriptor.round == 1)
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(masked_plan()))
        told = await as_an_operator_sees(trial, shown.id)
    run, first = shown.id, summed_in(trial, shown.id, 1)
    assert "spent" in told
    assert "faulty sites: eve" in told
    assert f"; sites in the aggregate: {', '.join(sorted(first - {'eve'}))}" in told
    assert shown.state == "finished"
    assert "excluded after secure aggregation was aborted" in shown.reason
    assert [round.state for round in shown.rounds] == ["spent", "evaluated", "evaluated"]
    records = trial.local.fed.rounds.all(run)
    assert records[0].base_sha256 == records[1].base_sha256 != records[2].base_sha256
    assert 2 * min(HONEST) <= trial.local.model(shown.last_sha256).trainable_D[0] <= 2 * max(HONEST)
    asked = set(trial.verdicts(run, 2))
    assert (len(first), len(asked), len(first - asked)) == (10, 6, 4)
    assert set(trial.verdicts(run, 3)) == first
    for home in trial.homes:
        store = SecAggStore.open(home.sums)
        (training,) = store.trainings(records[0].base_sha256, Work(run, 2, Phase.TRAIN))
        assert (training.round, len(training.summed)) == (1, 10)
        store.close()


async def test_a_site_that_corrupts_every_sum_costs_every_other_round(trial, monkeypatch):
    deals_shares_of_another_seed(monkeypatch, trial.homes[-1], lambda state: True)
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(masked_plan(rounds=4)))
    assert shown.state == "finished"
    assert [round.state for round in shown.rounds] == ["spent", "evaluated"] * 2
    assert "eve" in summed_in(trial, shown.id, 1) & summed_in(trial, shown.id, 3)
    assert trial.local.fed.registry.get_reputation("eve").rejection_rate > 0
    assert 2 * min(HONEST) <= trial.local.model(shown.last_sha256).trainable_D[0] <= 2 * max(HONEST)


async def test_run_fails_with_a_hint_if_too_few_sites_remain(trial, monkeypatch):
    deals_shares_of_another_seed(monkeypatch, trial.homes[-1], lambda state: True)
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(masked_plan(min_sites=8)))
    assert shown.state == "failed"
    assert "remaining 6 are too few" in shown.reason
    assert "start a new run from a different model" in shown.reason
    assert [round.state for round in shown.rounds] == ["spent"]


async def test_a_site_that_trains_a_model_once_refuses_and_says_why(trial, monkeypatch):
    eve = trial.homes[-1]
    deals_shares_of_another_seed(monkeypatch, eve, lambda state: True)
    for home in trial.homes:
        home.policy.write_text(home.policy.read_text().replace("trainings_per_model = 2", "trainings_per_model = 1"))
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(masked_plan()))
    assert shown.state == "failed"
    told = {part.reason for part in trial.local.fed.participations.in_phase(shown.id, 2, Phase.TRAIN)}
    assert any("model-reused" in reason and "trainings_per_model is 1" in reason for reason in told), told


async def test_a_run_that_is_spent_in_its_last_round_has_one_more(trial, monkeypatch):
    eve = trial.homes[-1]
    deals_shares_of_another_seed(monkeypatch, eve, lambda state: True)
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(masked_plan(rounds=1)))
    assert [round.state for round in shown.rounds] == ["spent", "evaluated"]
    np.testing.assert_array_less(trial.local.model(shown.last_sha256).trainable_D, 1.0)
