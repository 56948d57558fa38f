"""Robust rules that weight secret-shared updates (``shares`` mode), with real sites and a real server."""

from __future__ import annotations

import numpy as np
import pytest
from by_definition import geometry, uniform
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.aggregators.rules.geometric_median import GeometricMedian
from foedus.errors import ConfigError
from foedus.extensions.frozen_modes.protocol import share_sizes as share_terms
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.planning.validation import validate_plan
from foedus.privacy.secagg.crypto.padding import PADDING_VALUES
from foedus.privacy.secagg.planning.validation import validate_secagg_model
from foedus.server.services.access import caller
from foedus.server.services.transfer import TransferService
from loopback import loopback, plan
from real_sites import enrolled, make_adder, serving, sign_roster

# What each site adds to three values in each round; the last one's is scaled and flipped.
HONEST_ND = np.random.default_rng(3).normal(0.5, 0.4, (9, 3)).round(2)
UNEQUAL = "secure = { unequal_weights = true }\n"
ROWS_ND = np.vstack([HONEST_ND, -20 * HONEST_ND.mean(axis=0)])


def initial(num_values: int = 3) -> Model:
    arrays = {"w": np.zeros(num_values, np.float32)}
    return Model.of(infer_layout(arrays), arrays)


@pytest.fixture
def operator():
    return Ed25519PrivateKey.generate()


def shared_plan(aggregator, **changes):
    cohort = {"minimum": 10, "quorum": 10, "deadline_seconds": 30}
    values = {"cohort": cohort, "secure": {"clip_norm": 200}, "rounds": 2, **changes}
    return plan(protection="shares", aggregator=aggregator, **values)


async def run_of(local, operator, wanted):
    """Ten sites, the last of which lies; a run to its end."""
    homes = [
        await enrolled(local, f"site-{n}", operator, source=make_adder(row_D.tolist()), policy=UNEQUAL)
        for n, row_D in enumerate(ROWS_ND)
    ]
    sign_roster(local, operator)
    async with serving(local, *homes):
        return await local.ended(await local.submit(wanted, initial()))


@pytest.mark.slow
async def test_the_geometric_median_over_shares_withstands_a_liar(tmp_path, operator):
    async with loopback(tmp_path) as local:
        shown = await run_of(local, operator, shared_plan({"name": "geometric-median", "f": 1}))
        assert (shown.state, shown.reason, shown.round) == ("finished", "", 2)
        for round in shown.rounds:
            parts = {part.site: part for part in round.participations}
            assert {part.verdict for part in parts.values()} == {"accepted"}
            assert parts["site-9"].weight < 0.3 * parts["site-0"].weight
            assert sum(part.weight for part in parts.values()) == pytest.approx(1)
            assert parts["site-9"].score > 10 * parts["site-0"].score
        model = local.model(shown.last_sha256)
    weights_N = GeometricMedian(f=1).judge(geometry(ROWS_ND), uniform(10)).combination.weights_N
    np.testing.assert_allclose(model.trainable_D, 2 * weights_N @ ROWS_ND, atol=0.01)
    assert np.abs(model.trainable_D - 2 * HONEST_ND.mean(axis=0)).max() < 0.5
    assert np.abs(ROWS_ND.mean(axis=0) - HONEST_ND.mean(axis=0)).min() > 0.8  # which the mean would not withstand


@pytest.mark.slow
async def test_median_equal_to_one_update_is_not_revealed(tmp_path, operator):
    """On a line, the geometric median gives one update all the weight. Padding would move it off the line."""
    async with loopback(tmp_path) as local:
        homes = [
            await enrolled(
                local, f"site-{n}", operator, source=make_adder(n / 10, num_values=PADDING_VALUES), policy=UNEQUAL
            )
            for n in range(10)
        ]
        sign_roster(local, operator)
        async with serving(local, *homes):
            run = await local.submit(shared_plan({"name": "geometric-median", "f": 1}), initial(PADDING_VALUES))
            shown = await local.ended(run)
        assert shown.state == "failed"
        assert "hides an update less well than a sum of 5" in shown.reason


@pytest.mark.usefixtures("without_review")
async def test_a_site_that_does_not_allow_unequal_weights_says_so_before_it_sends_anything(tmp_path, operator):
    async with loopback(tmp_path) as local:
        homes = [
            await enrolled(local, f"site-{n}", operator, source=make_adder(row_D.tolist()))
            for n, row_D in enumerate(ROWS_ND)
        ]
        sign_roster(local, operator)
        async with serving(local, *homes):
            run = await local.submit(shared_plan({"name": "geometric-median", "f": 1}), initial())
            shown = await local.ended(run)
        assert shown.state == "failed"
        reasons = {part.reason for round in shown.rounds for part in round.participations}
        assert any("does not allow unequal_weights" in reason for reason in reasons), (shown.reason, reasons)


# boxes that are too long for messages


@pytest.mark.slow
async def test_a_box_is_fetched_by_whom_it_is_for_alone(tmp_path, operator, monkeypatch):
    """With a small limit, so that a small model will do."""
    monkeypatch.setattr(share_terms, "MESSAGE_BYTES", 0)
    fetched, real = [], TransferService.Download
    names = [f"site-{n}" for n in range(10)]

    async def noted(self, request, context):
        may_fetch = [name for name in names if self._fed.secagg.find_share(name, request.sha256)]
        fetched.append((caller.get().name, may_fetch))
        async for chunk in real(self, request, context):
            yield chunk

    monkeypatch.setattr(TransferService, "Download", noted)
    async with loopback(tmp_path) as local:
        shown = await run_of(local, operator, shared_plan({"name": "multi-krum", "f": 1}, rounds=1))
        assert (shown.state, shown.reason) == ("finished", "")
        model = local.model(shown.last_sha256)
    assert np.abs(model.trainable_D - HONEST_ND.mean(axis=0)).max() < 0.4
    boxes = [(name, may_fetch) for name, may_fetch in fetched if may_fetch]  # the others are the model
    assert sorted(name for name, _ in boxes) == sorted(9 * names)
    assert all(may_fetch == [name] for name, may_fetch in boxes)
    assert not any(list((tmp_path / name / "sums" / "files").iterdir()) for name in names)


# plans that are refused


@pytest.mark.parametrize(
    ("aggregator", "changes", "reason"),
    [
        ({"name": "krum", "f": 1}, {}, "selects one update, which would reveal it"),
        ({"name": "median", "f": 1}, {}, "does more than weigh"),
        ({"name": "multi-krum", "f": 1}, {"secure": {"packing": 3}}, "Needs 12 .* 1 dropout and 1 faulty .* = 3;"),
        ({"name": "geometric-median", "f": 3}, {}, "Needs 12 sites .* 3 faulty; you have 10"),
        ({"name": "multi-krum", "f": 1}, {"secure": {"wrong_holders": 0}}, r"wrong_holders \(.*\) is only 0"),
    ],
)
def test_shares_mode_rejects_invalid_plan(aggregator, changes, reason):
    with pytest.raises(ConfigError, match=reason):
        validate_plan(shared_plan(aggregator, **changes))
    validate_plan(shared_plan({"name": "geometric-median", "f": 1}))


@pytest.mark.parametrize(("protection", "finest"), [("sketch", 2.0**16), ("shares", 2.0**17)])
def test_oversized_scale_is_rejected_at_submission(protection, finest):
    layout = infer_layout({"w": np.zeros(300, np.float32)})

    def require(scale: float) -> None:
        wanted = shared_plan({"name": "mean"}, secure={"scale": scale, "clip_norm": 10.0})
        validate_secagg_model(wanted.model_copy(update={"protection": protection}), layout)

    require(finest)
    with pytest.raises(ConfigError, match=r"with secure\.scale 1\.04858e\+06 an update's quantised norm can reach \d+"):
        require(2.0**20)
    with pytest.raises(ConfigError, match="lower the scale"):
        require(2 * finest)


def test_a_model_that_is_too_large_to_be_shared_is_refused_with_the_largest_that_is_not():
    wanted = shared_plan({"name": "geometric-median", "f": 1})
    with pytest.raises(ConfigError, match=r"10000001 trainable values, expected at most 10000000"):
        validate_secagg_model(wanted, infer_layout({"w": np.zeros(10_000_001, np.float32)}))
    validate_secagg_model(wanted, infer_layout({"w": np.zeros(10_000_000, np.float32)}))
