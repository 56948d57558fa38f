"""Central (client-level) DP on a real server: clipping, noise, accounting and stopping at the budget."""

from __future__ import annotations

from contextlib import aclosing

import numpy as np
import pytest
from foedus.errors import ConfigError
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.planning.sampling import SampledCohort
from foedus.protos.messages import Phase
from foedus.protos.v1 import session_pb2
from foedus.server.coordinators import cohort as cohorts
from foedus.server.rounds import dp_step as noised_step
from foedus.server.storage.noise import load_noise_secrets
from loopback import loopback, plan, typed, update_bytes

LITTLE = 1e-6  # a noise multiplier too small to see


def private(**changes: object) -> dict[str, object]:
    return {
        "privacy": {"unit": "site", "clip_norm": 2.0, "noise_multiplier": LITTLE} | changes,
        "aggregator": {"buffers": "local"},
    }


async def asked_in(local, run: str, number: int):
    """Who was asked in a round, once it has begun."""
    async with aclosing(local.fed.feed.watch()) as happenings:
        while not (parts := local.fed.participations.in_phase(run, number, Phase.TRAIN)):
            await anext(happenings)
    return parts


async def test_every_update_is_clipped_and_the_sum_divided_by_a_public_number(tmp_path):
    """One site says that it has a thousand times as many examples, one sends nothing new, one what is no number."""
    async with loopback(tmp_path) as local:
        sites = [local.site(name) for name in "abc"]
        for site in sites:
            await site.connect()
        run = await local.submit(plan(cohort={"count": 3, "quorum": 2, "deadline_seconds": 60}, **private()))
        orders = [await site.hear("assignment") for site in sites]
        assert not (await sites[2].upload(orders[2], update_bytes(np.nan))).accepted
        long = update_bytes(100.0, buffers=9.0, counter=9)
        assert (await sites[0].upload(orders[0], long, num_examples=1000)).accepted
        assert (await sites[1].upload(orders[1], update_bytes(0.0), num_examples=1)).accepted
        shown = await local.ended(run)
        assert shown.state == "finished", shown.reason
        model = local.model(shown.last_sha256)
        np.testing.assert_allclose(model.trainable_D, np.full(4, 1 / 3), atol=1e-4)
        np.testing.assert_array_equal(model.buffers_B, [1, 1])
        np.testing.assert_array_equal(model.counters_C, [3])


async def test_a_run_ends_with_its_budget(tmp_path, monkeypatch):
    """Noise 5: two rounds cost ε = 1.06, and a third would make it 1.33. The last model is evaluated all the same."""
    monkeypatch.setattr(noised_step, "fresh_secret", lambda: b"the secret of a round's own noise")
    async with loopback(tmp_path) as local:
        a = local.site("a")
        await a.connect()
        budget = private(noise_multiplier=5.0, target_epsilon=1.2)
        run = await local.submit(plan(rounds=9, cohort={"count": 1}, evaluation={"every": 9}, **budget))
        for _ in range(2):
            assert (await a.upload(await a.hear("assignment"), update_bytes(1.0))).accepted
        order = await a.hear("assignment")
        measured = session_pb2.Evaluation(work=order.work, model_sha256=order.model_sha256, num_examples=1)
        a.say(session_pb2.SiteMessage(evaluation=measured))
        shown = await local.ended(run)
        assert (shown.state, shown.round) == ("finished", 2)
        assert "the privacy budget is spent" in shown.reason
        told = shown.to_json()
        assert [round["account"]["rounds_left"] for round in told["rounds"]] == [1, 0]
        assert "of 1.2 at δ = 1e-05 for each site; the budget lasts 0 more rounds" in told["privacy"]
        assert not load_noise_secrets(local.fed.rounds.store, run)
    assert b"the secret of a round's own noise" not in local.home.database.read_bytes()


async def test_noise_does_not_hang_on_how_many_answer(tmp_path):
    """A round that nobody was drawn for has as much of it as one of four sites, who were expected."""
    arrays = {"w": np.zeros(20_000, np.float32)}
    async with loopback(tmp_path) as local:
        for name in "abcd":
            await local.site(name).connect()
        sampled = private(noise_multiplier=5.0, population=10**12)
        run = await local.submit(plan(cohort={"count": 4}, **sampled), Model.of(infer_layout(arrays), arrays))
        shown = await local.ended(run)
        assert (shown.state, len(shown.rounds[0].participations)) == ("finished", 0)
        assert local.model(shown.last_sha256).trainable_D.std() == pytest.approx(5.0 * 2.0 / 4, rel=0.03)


async def test_nobody_is_told_how_many_were_drawn(tmp_path, monkeypatch):
    monkeypatch.setattr(
        cohorts, "sample_poisson", lambda available, *_: SampledCohort(tuple(available), len(available), 0)
    )
    async with loopback(tmp_path) as local:
        a, b = local.site("a"), local.site("b")
        await a.connect()
        await b.connect()
        run = await local.submit(plan(cohort={"count": 1}, **private(population=100)))
        for site in (a, b):
            order = await site.hear("assignment")
            assert order.cohort_size == 1
            assert (await site.upload(order, update_bytes(0.5))).accepted
        assert len((await local.ended(run)).rounds[0].participations) == 2


async def test_sites_of_a_tree_take_turns(tmp_path):
    async with loopback(tmp_path) as local:
        sites = {name: local.site(name) for name in "ab"}
        for site in sites.values():
            await site.connect()
        turns = private(mechanism="tree", separation=2)
        run = await local.submit(plan(rounds=4, cohort={"count": 1}, **turns))
        asked = []
        for number in range(1, 5):
            (part,) = await asked_in(local, run, number)
            asked.append(part.site)
            assert (
                await sites[part.site].upload(await sites[part.site].hear("assignment"), update_bytes(1.0))
            ).accepted
        shown = await local.ended(run)
        assert asked in (["a", "b"] * 2, ["b", "a"] * 2)
        np.testing.assert_allclose(local.model(shown.last_sha256).trainable_D, np.full(4, 4.0), atol=1e-3)


async def test_invalid_central_dp_plan_is_rejected_at_submission(tmp_path):
    async with loopback(tmp_path) as local:
        with pytest.raises(ConfigError, match=r"set cohort\.count"):
            await typed(local.submit(plan(cohort={"minimum": 2}, **private(population=10))))
        with pytest.raises(ConfigError, match=r"buffers and counters \(.*\), which get no noise"):
            await typed(local.submit(plan(privacy=private()["privacy"])))
