"""Rounds aborted after unmasking (state ``spent``) leave the model unchanged, and the next round starts from it."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from click.testing import CliRunner
from faulty_sites import masks_another_update_than_it_sketches
from foedus.cli import root
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.protos.messages import Phase, Work
from loopback import plan
from real_sites import serving
from secure_trial import SecureTrial

pytestmark = [pytest.mark.adversarial, pytest.mark.slow]

HONEST = (0.5, 0.75, 1.0, 0.625, 0.875, 0.6875, 0.8125, 0.75, 0.5625)
TRUSTING = "secure = { colluding_percent = 10, trainings_per_model = 2 }\n"


def sketch_plan(rounds: int = 3, minimum: int = 10, *, f: int = 1, **secure: object):
    return plan(
        protection="sketch",
        cohort={"minimum": minimum, "deadline_seconds": 30},
        aggregator={"name": "mda", "f": f},
        secure={"scale": 1024, "clip_norm": 100, "colluders": 1, **secure},
        rounds=rounds,
        max_failed_rounds=1,
    )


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


async def test_after_a_sum_that_was_not_judged_the_model_stands_and_the_next_round_shares_its_updates(
    trial, monkeypatch
):
    eve = trial.homes[-1]
    masks_another_update_than_it_sketches(monkeypatch, eve, lambda state: state.descriptor.round == 1)
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(sketch_plan()))
        told = await as_an_operator_sees(trial, shown.id)
    run = shown.id
    assert "spent" in told
    assert "the sum of 9 updates does not match their sketches" in told
    assert ", ".join(["; sites in the aggregate: eve", *sorted(summed_in(trial, run, 1) - {"eve"})]) in told
    assert shown.state == "finished"
    assert "excluded after secure aggregation was aborted" in shown.reason
    assert [round.state for round in shown.rounds] == ["spent", "evaluated", "evaluated"]
    records = trial.local.fed.rounds.all(run)
    assert [round.protection for round in records] == ["sketch", "shares", "sketch"]
    assert "does not match their sketches" in records[0].reason
    assert records[0].base_sha256 == records[1].base_sha256 != records[2].base_sha256
    first = summed_in(trial, run, 1)
    assert (len(first), "eve" in first) == (9, True)
    assert "sketch-mismatch" in trial.reason(run, "eve")
    assert 2 * min(HONEST) <= trial.local.model(shown.last_sha256).trainable_D[0] <= 2 * max(HONEST)
    asked = set(trial.verdicts(run, 2))
    assert (len(asked), len(first - asked)) == (6, 4)
    assert set(trial.verdicts(run, 3)) == set(trial.verdicts(run, 1))
    standings = {home.path.name: trial.local.fed.registry.get_reputation(home.path.name) for home in trial.homes}
    assert {site for site, standing in standings.items() if standing.rejection_rate > 0} >= first
    for home in trial.homes:
        store = SecAggStore.open(home.sums)
        (training,) = store.trainings(records[0].base_sha256, Work(run, 2, Phase.TRAIN))
        assert (training.round, len(training.summed)) == (1, 9)
        store.close()


async def test_who_spoils_every_sum_of_sketches_costs_every_other_round_and_is_marked_in_each(trial, monkeypatch):
    eve = trial.homes[-1]
    masks_another_update_than_it_sketches(monkeypatch, eve, lambda state: True)
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(sketch_plan(rounds=4)))
    assert shown.state == "finished"
    assert "excluded after secure aggregation was aborted" in shown.reason
    assert [round.state for round in shown.rounds] == ["spent", "evaluated"] * 2
    assert "eve" in summed_in(trial, shown.id, 1) & summed_in(trial, shown.id, 3)
    # Honest sites of the same sums are marked with her, and one that a rule left out between them more than she is.
    assert trial.local.fed.registry.get_reputation("eve").rejection_rate > 0
    assert 2 * min(HONEST) <= trial.local.model(shown.last_sha256).trainable_D[0] <= 2 * max(HONEST)


@pytest.mark.parametrize("fallback", ["none", "too few"])
async def test_run_without_fallback_fails_with_a_hint(trial, monkeypatch, fallback):
    eve = trial.homes[-1]
    masks_another_update_than_it_sketches(monkeypatch, eve, lambda state: True)
    wanted = sketch_plan(fallback="none") if fallback == "none" else sketch_plan(f=2, colluders=None)
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(wanted))
    assert shown.state == "failed"
    assert "does not match their sketches" in shown.reason
    assert ("the plan has no fallback" if fallback == "none" else "remaining 5 are too few") in shown.reason
    assert [round.state for round in shown.rounds] == ["spent"]


async def test_a_site_that_trains_a_model_once_refuses_and_says_why(trial, monkeypatch):
    eve = trial.homes[-1]
    masks_another_update_than_it_sketches(monkeypatch, eve, lambda state: True)
    for home in trial.homes:
        home.policy.write_text(home.policy.read_text().replace("trainings_per_model = 2", "trainings_per_model = 1"))
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(sketch_plan()))
    assert shown.state == "failed"
    told = {part.reason for part in trial.local.fed.participations.in_phase(shown.id, 2, Phase.TRAIN)}
    assert any("model-reused" in reason and "trainings_per_model is 1" in reason for reason in told), told


async def test_a_run_that_is_spent_in_its_last_round_has_one_more(trial, monkeypatch):
    eve = trial.homes[-1]
    masks_another_update_than_it_sketches(monkeypatch, eve, lambda state: True)
    async with serving(trial.local, *trial.homes):
        shown = await trial.local.ended(await trial.submit(sketch_plan(rounds=1)))
    assert [round.state for round in shown.rounds] == ["spent", "evaluated"]
    np.testing.assert_array_less(trial.local.model(shown.last_sha256).trainable_D, 1.0)


async def test_groups_as_the_fallback_are_drawn_from_those_that_are_left(tmp_path, monkeypatch):
    five = "colluding_percent = 5, colluding_percent_in_groups = 5"
    policy = f"secure = {{ {five}, regrouping = true, trainings_per_model = 2 }}\n"
    values = (*HONEST, *HONEST[:8], 1.5)
    async with SecureTrial(tmp_path) as trial:
        await trial.enrol(*values, policy=policy)  # the last one is left out for being too far off
        (eve,) = await trial.enrol(0.7, policy=policy, names=("eve",))
        trial.sign()
        masks_another_update_than_it_sketches(monkeypatch, eve, lambda state: True)
        async with serving(trial.local, *trial.homes):
            wanted = sketch_plan(rounds=2, minimum=19, fallback="groups", regroup="round", group_size=5)
            shown = await trial.local.ended(await trial.submit(wanted))
        assert shown.state == "finished"
        assert "excluded after secure aggregation was aborted" in shown.reason
        assert [round.state for round in shown.rounds] == ["spent", "evaluated"]
        records = trial.local.fed.rounds.all(shown.id)
        assert [round.protection for round in records] == ["sketch", "groups"]
        asked = trial.verdicts(shown.id, 2)
        assert (len(asked), len(summed_in(trial, shown.id, 1) - set(asked))) == (15, 4)
        assert set(asked.values()) == {"accepted"}
        # Whether or not eve is in one of three groups, whose mean is then poison.
        assert min(values) <= trial.local.model(shown.last_sha256).trainable_D[0] <= max(values)
