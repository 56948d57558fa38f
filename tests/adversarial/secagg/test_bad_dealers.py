"""Byzantine dealers that are detected late cost an attempt or a round, and the run continues without them."""

from __future__ import annotations

import numpy as np
import pytest
from faulty_sites import deals_shares_of_another_seed
from foedus.protos.messages import Phase
from real_sites import serving
from secure_trial import SecureTrial, secure_plan

pytestmark = pytest.mark.adversarial

HONEST = (0.5, 0.75, 1.0, 0.625, 0.875, 0.6875, 0.8125, 0.75, 0.5625)
TRUSTING = "secure = { colluding_percent = 10, trainings_per_model = 2 }\n"


@pytest.fixture
async def trial(tmp_path):
    async with SecureTrial(tmp_path) as made:
        yield made


async def test_next_round_excludes_dealer_identified_at_unmasking(trial, monkeypatch):
    await trial.enrol(*HONEST, policy=TRUSTING)
    (eve,) = await trial.enrol(7.0, policy=TRUSTING, names=("eve",))
    trial.sign()
    deals_shares_of_another_seed(monkeypatch, eve, lambda state: state.descriptor.round == 1)
    cohort = {"minimum": 10, "deadline_seconds": 30}
    async with serving(trial.local, *trial.homes):
        secure = {"colluders": 1}
        wanted = secure_plan(cohort=cohort, secure=secure, rounds=2, max_failed_rounds=1)
        run = await trial.submit(wanted)
        shown = await trial.local.ended(run)
    assert shown.state == "finished"
    assert shown.reason.startswith("went on without eve, ")
    assert [round.state for round in shown.rounds] == ["spent", "evaluated"]
    assert "faulty sites: eve" in shown.rounds[0].reason
    assert trial.verdicts(run)["eve"] == "rejected"
    assert trial.reason(run, "eve").startswith("bad-dealer: ")
    asked = trial.verdicts(run, 2)
    assert "eve" not in asked
    assert len(asked) == 6  # of the ten in the first sum it is one of four that are in no second one
    values = {home.path.name: value for home, value in zip(trial.homes, (*HONEST, 7.0), strict=True)}
    expected = np.float32(np.mean([values[site] for site in asked]))
    np.testing.assert_array_equal(trial.local.model(shown.last_sha256).trainable_D, np.full(3, expected))
    rates = {site: trial.local.fed.registry.get_reputation(site).rejection_rate for site in values}
    assert [site for site, rate in rates.items() if rate] == ["eve"]
    parts = trial.local.fed.participations.in_phase(run, 1, Phase.TRAIN)
    assert all(part.summed for part in parts)


@pytest.mark.slow
async def test_asynchronous_run_continues_with_unexposed_sites(trial, monkeypatch):
    policy = "secure = { mixed_models = true, example_weights = true }\n"
    await trial.enrol(*HONEST, policy=policy)
    (eve,) = await trial.enrol(7.0, policy=policy, names=("eve",))
    trial.sign()
    deals_shares_of_another_seed(monkeypatch, eve, lambda state: state.descriptor.round == 1)
    later = trial.homes[4:9]
    trial.hold(*later)
    changes = {"coordinator": "asynchronous", "buffer": {"size": 5}, "cohort": {"deadline_seconds": 30}}
    async with serving(trial.local, *trial.homes):
        run = await trial.submit(secure_plan(**changes, rounds=3, max_failed_rounds=1))
        await trial.until(lambda: trial.local.fed.rounds.find(run, 2), "the first sum is spent")
        trial.let_go(*later)
        shown = await trial.local.ended(run)
    assert shown.state == "finished"
    assert shown.reason.startswith("went on without eve")
    assert [round.state for round in shown.rounds] == ["spent", "evaluated", "evaluated"]
    assert "faulty sites: eve" in shown.rounds[0].reason
    assert set(trial.verdicts(run, 2)) == {home.path.name for home in later}
    everybody = trial.local.fed.participations.in_phase(run, 3, Phase.PREPARE)
    assert {part.site for part in everybody} >= {home.path.name for home in trial.homes[:4]}, "there is a new model"


async def test_asynchronous_run_ends_if_all_sites_are_held_out(trial, monkeypatch):
    await trial.enrol(*HONEST[:5], policy="secure = { mixed_models = true, example_weights = true }\n")
    trial.sign()
    deals_shares_of_another_seed(monkeypatch, trial.homes[0], lambda state: True)
    changes = {"coordinator": "asynchronous", "buffer": {"size": 5}, "cohort": {"deadline_seconds": 30}}
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(secure_plan(**changes, rounds=2, max_failed_rounds=1)))
    assert shown.state == "failed"
    assert "exclude 5 sites, and the remaining 0 are too few" in shown.reason


async def test_unidentified_bad_dealer_ends_the_run(trial, monkeypatch):
    """If as many holders may be Byzantine as there are spare shares, the holders could be at fault."""
    await trial.enrol(*HONEST[:6])
    trial.sign()
    deals_shares_of_another_seed(monkeypatch, trial.homes[-1], lambda state: True)
    async with serving(trial.local, *trial.homes):
        secure = {"colluders": 2}
        run = await trial.submit(secure_plan(6, secure=secure, rounds=2, max_failed_rounds=1))
        shown = await trial.local.ended(run)
    assert shown.state == "failed"
    assert [round.state for round in shown.rounds] == ["spent"]
    assert "the faulty site is unknown: start a new run from a different model" in shown.reason
