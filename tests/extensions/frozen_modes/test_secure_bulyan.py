"""Bulyan over secret shares with real sites and a real server, which sees group sums but no individual update."""

from __future__ import annotations

import numpy as np
import pytest
from by_definition import combined, geometry, uniform
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.aggregators.rules.bulyan import Bulyan
from foedus.extensions.frozen_modes.server import unmasking as secure_sum
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.privacy.secagg.crypto.signing import site_id
from loopback import loopback, plan
from real_sites import enrolled, make_adder, serving, sign_roster

# What each of 17 sites adds to its values; the last one's lie is in one of them.
NUM_SITES, NUM_VALUES, LIAR = 17, 60, 16
ROWS_ND = np.random.default_rng(5).normal(0.5, 0.4, (NUM_SITES, NUM_VALUES)).round(2)
ROWS_ND[LIAR] = ROWS_ND[:LIAR].mean(axis=0)
ROWS_ND[LIAR, 7] += 3
TRUSTING = "min_sites = 4, min_survivors = 4, colluding_percent = 5, colluding_percent_in_groups = 5"
PLAN = plan(
    protection="shares",
    aggregator={"name": "bulyan", "f": 1},
    cohort={"count": NUM_SITES, "deadline_seconds": 300},
    secure={"clip_norm": 20, "colluders": 1, "min_sites": 4, "group_size": 4},
)


def initial() -> Model:
    arrays = {"w": np.zeros(NUM_VALUES, np.float32)}
    return Model.of(infer_layout(arrays), arrays)


async def federated(local, operator, policy):
    """The sites' homes, and their numbers by id."""
    homes = [
        await enrolled(
            local,
            f"site-{n}",
            operator,
            source=make_adder(f"np.array({row_D.tolist()})", num_values=NUM_VALUES),
            policy=policy,
        )
        for n, row_D in enumerate(ROWS_ND)
    ]
    sign_roster(local, operator)
    keys = local.fed.registry.signing_keys()
    return homes, {site_id(keys[f"site-{n}"]): n for n in range(NUM_SITES)}


@pytest.mark.slow
async def test_bulyan_over_shares_tolerates_a_selected_byzantine_site(tmp_path, monkeypatch):
    opened, real = [], secure_sum.reconstruct_sums
    monkeypatch.setattr(secure_sum, "reconstruct_sums", lambda state: opened.append(real(state)) or opened[-1])
    async with loopback(tmp_path) as local:
        homes, numbers = await federated(
            local, Ed25519PrivateKey.generate(), f"secure = {{ {TRUSTING}, regrouping = true }}\n"
        )
        async with serving(local, *homes):
            shown = await local.ended(await local.submit(PLAN, initial()))
        assert (shown.state, shown.reason, shown.round) == ("finished", "", 1)
        parts = {int(part.site.removeprefix("site-")): part for part in shown.rounds[0].participations}
        model = local.model(shown.last_sha256)
    chosen = Bulyan(1).judge(geometry(ROWS_ND), uniform(NUM_SITES)).selected
    assert LIAR in chosen
    assert tuple(n for n in sorted(parts) if parts[n].verdict == "accepted") == chosen
    assert {part.reason for n, part in parts.items() if n not in chosen} == {"excluded by bulyan"}
    groups = [[numbers[id] for id in one.survivors] for one in opened[-1]]
    assert sorted(n for group in groups for n in group) == list(chosen)
    assert sorted(map(len, groups)) == [4, 4, 5]
    means_GD = np.array([ROWS_ND[group].mean(axis=0) for group in groups])
    expected_D = combined(Bulyan(1).second_stage(range(3)), means_GD)
    np.testing.assert_allclose(model.trainable_D, expected_D, atol=1e-4)
    good_GD = means_GD[[LIAR not in group for group in groups]]
    assert good_GD[:, 7].min() - 1e-4 <= model.trainable_D[7] <= good_GD[:, 7].max() + 1e-4
    assert ROWS_ND[list(chosen), 7].mean() > ROWS_ND[:LIAR, 7].mean() + 0.15  # where the mean of the selected goes


@pytest.mark.slow
@pytest.mark.usefixtures("without_review")
async def test_sites_that_allow_no_new_groups_in_every_round_say_so_before_they_send_anything(tmp_path):
    async with loopback(tmp_path) as local:
        homes, _ = await federated(local, Ed25519PrivateKey.generate(), f"secure = {{ {TRUSTING} }}\n")
        async with serving(local, *homes):
            shown = await local.ended(await local.submit(PLAN, initial()))
        assert shown.state == "failed"
        reasons = {part.reason for round in shown.rounds for part in round.participations}
        assert any("does not allow groups that change from round to round" in reason for reason in reasons), reasons
