"""Robust secure aggregation in the ``groups`` and ``sketch`` modes, with real sites and a real server."""

from __future__ import annotations

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.algorithms import registry
from foedus.algorithms.interface import Algorithm
from foedus.client_sdk.studies.overview import list_studies
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.plan import AlgorithmPlan
from loopback import loopback, plan
from real_sites import enrolled, make_adder, serving, sign_roster

HONEST = (0.5, 0.75, 1.0, 0.625, 0.875, 0.6875, 0.8125, 0.75, 0.5625)


def initial():
    arrays = {"w": np.zeros(3, np.float32)}
    return Model.of(infer_layout(arrays), arrays)


@pytest.fixture
def operator():
    return Ed25519PrivateKey.generate()


def secure_plan(n, protection, aggregator, **secure):
    return plan(
        protection=protection,
        cohort={"minimum": n, "quorum": n, "deadline_seconds": 30},
        aggregator=aggregator,
        secure={"scale": 1024, **secure},
        rounds=2,
    )


async def test_multi_krum_over_sketches_leaves_the_liar_out(tmp_path, operator):
    async with loopback(tmp_path) as local:
        values = (*HONEST, -40.0)
        homes = [
            await enrolled(local, f"site-{n}", operator, source=make_adder(value)) for n, value in enumerate(values)
        ]
        sign_roster(local, operator)
        async with serving(local, *homes):
            run = await local.submit(
                secure_plan(10, "sketch", {"name": "multi-krum", "f": 1}, clip_norm=100), initial()
            )
            shown = await local.ended(run)
        assert (shown.state, shown.reason, shown.round) == ("finished", "", 2)
        (study,) = list_studies(homes[0])
        assert ({one.kind for one in study.disclosures}, study.deviation) == ({"share message", "masked update"}, "")
        for round in shown.rounds:
            parts = {part.site: part for part in round.participations}
            assert (parts["site-9"].verdict, parts["site-9"].code) == ("rejected", "LeftOut")
            chosen = [int(site[-1]) for site, part in parts.items() if part.verdict == "accepted"]
            assert len(chosen) == 7
            assert all(part.score > 0 for part in parts.values())
        model = local.model(shown.last_sha256)
        assert 1.0 < model.trainable_D[0] < 2.0


@pytest.mark.slow
async def test_the_trimmed_mean_of_groups_withstands_a_liar(tmp_path, operator):
    policy = "secure = { colluding_percent_in_groups = 13, regrouping = true }\n"
    async with loopback(tmp_path) as local:
        values = (*HONEST, *HONEST[:5], -900.0)
        homes = [
            await enrolled(local, f"site-{n:02}", operator, source=make_adder(value), policy=policy)
            for n, value in enumerate(values)
        ]
        sign_roster(local, operator)
        async with serving(local, *homes):
            wanted = secure_plan(
                15, "groups", {"name": "trimmed-mean", "f": 1}, clip_norm=10000, colluders=2, regroup="round"
            )
            shown = await local.ended(await local.submit(wanted, initial()))
        assert (shown.state, shown.reason, shown.round) == ("finished", "", 2)
        for round in shown.rounds:
            assert {part.verdict for part in round.participations} == {"accepted"}
        model = local.model(shown.last_sha256)
        assert 2 * min(HONEST) < model.trainable_D[0] < 2 * max(HONEST)


@pytest.mark.slow
async def test_server_half_counts_only_the_groups_that_the_rule_selects(tmp_path, operator, monkeypatch):
    seen = []

    class Recording(Algorithm):
        name = "recording"

        def update(self, state, round):
            seen.append((len(round.sites), round.total_weight))
            return round.update_D, state

    monkeypatch.setitem(registry.BUILT_IN, "recording", Recording)
    policy = "secure = { colluding_percent_in_groups = 13 }\n"
    async with loopback(tmp_path) as local:
        homes = [
            await enrolled(local, f"site-{n:02}", operator, source=make_adder(n / 10), policy=policy) for n in range(15)
        ]
        sign_roster(local, operator)
        wanted = secure_plan(15, "groups", {"name": "krum", "f": 0}, colluders=2)
        wanted = wanted.model_copy(update={"algorithm": AlgorithmPlan(name="recording"), "rounds": 1})
        async with serving(local, *homes):
            shown = await local.ended(await local.submit(wanted, initial()))
    assert shown.state == "finished", shown.reason
    assert seen == [(5, 5)]
