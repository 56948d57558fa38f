"""The ``shares`` mode with honest sites gives exact sums and exact distances."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from by_definition import geometry, uniform
from foedus.aggregators.aggregator import Aggregator
from foedus.aggregators.by_distances import decide_by_distances
from foedus.aggregators.decision import WeightedSum
from foedus.aggregators.geometry import Geometry
from foedus.aggregators.protocols import DistanceRule
from foedus.aggregators.rules.centered_clipping import CenteredClipping
from foedus.aggregators.rules.geometric_median import GeometricMedian
from foedus.extensions.frozen_modes.server.share_verification import Candidates
from foedus.extensions.frozen_modes.sharing.selection import integer_weights
from foedus.privacy.secagg.crypto.prg import Ring
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation, local
from shared_sums import PHASES, UNEQUAL, share_server, shared

TEN = federation(10)


def weighing(rule: DistanceRule) -> Callable[[Candidates], dict[bytes, int]]:
    """What a rule makes of the distances, in whole weights."""

    def choose(judged: Candidates) -> dict[bytes, int]:
        decision = decide_by_distances(Aggregator("rule", rule), Geometry(judged.squared_PP))
        assert isinstance(decision.combination, WeightedSum)
        whole_N = integer_weights(decision.combination.weights_N)
        return {site: int(weight) for site, weight in zip(judged.sites, whole_N, strict=True) if weight}

    return choose


def test_the_sum_is_exact_and_so_is_every_distance() -> None:
    run = share_server(TEN, shared(TEN))
    run.run()
    found = run.require_exact()
    assert found.faulty == ()
    assert run.refusals == []
    judged = run.collection.candidates
    assert judged is not None
    assert judged.sites == TEN.ids
    assert not judged.refused
    np.testing.assert_array_equal(
        judged.squared_PP, geometry(np.array([run.plain[site] for site in TEN.ids])).squared_PP
    )
    assert run.collection.waiting == frozenset()
    assert run.collection.revealing


@pytest.mark.sample("rule0")
@pytest.mark.parametrize("rule", [GeometricMedian(f=1), CenteredClipping(clip=10.0 * 4096, iterations=3, f=1)])
def test_rules_with_weights_give_what_they_give_in_the_clear_up_to_the_rounding_of_weights(rule: DistanceRule) -> None:
    described = shared(TEN, num_coordinates=200, rule="weighing")
    run = share_server(TEN, described, choose=weighing(rule), policy=UNEQUAL)
    run.updates[TEN.ids[4]] *= np.float32(-1.3)
    run.run()
    found = run.require_exact()
    rows_ND = np.array([run.plain[site] for site in TEN.ids])
    weights_N = rule.judge(geometry(rows_ND), uniform(10)).combination.weights_N  # type: ignore[union-attr]
    exact_D = weights_N @ rows_ND[:, :200]
    off_D = found.sum_D * (weights_N.sum() / found.total_weight) - exact_D
    # Each weight is off by half a step of the largest's 1024th at most, and so, over again, is their sum.
    most = 2 * 10 * weights_N.max() / 2048 * np.linalg.norm(rows_ND, axis=1).max()
    assert np.linalg.norm(off_D) <= most
    assert np.linalg.norm(off_D) < 0.002 * np.linalg.norm(exact_D)
    assert len(set(run.collection.weights.values())) > 2


@pytest.mark.parametrize("phase", [MaskingPhase.DEALS, MaskingPhase.AGREEMENTS, MaskingPhase.PRODUCTS])
def test_a_site_that_leaves_does_not_spoil_the_sum(phase: MaskingPhase) -> None:
    run = share_server(TEN, shared(TEN))
    gone = TEN.ids[3]
    run.run({gone: phase})
    found = run.require_exact()
    assert (gone in run.collection.contributors) == (phase not in PHASES[:2])
    assert run.collection.candidates is not None
    dealt = PHASES[:3]  # who has not proved its update short has dealt none
    assert (gone in run.collection.candidates.sites) == (phase not in dealt)
    if phase in dealt:
        assert gone not in found.survivors


# what a session must be like


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"privacy_threshold": 1}, "2 sites may collude, but the privacy threshold is 1"),
        ({"dropouts": 3}, "Needs 12 sites to tolerate 2 colluding, 3 dropouts and 1 faulty with secure.packing = 2"),
        ({"packing": 3}, "with secure.packing = 3; you have 10."),
        ({"packing": 0}, "secure.packing is 0, expected at least 1"),
        ({"wrong_holders": 2}, "Needs 12 sites to tolerate 2 colluding, 1 dropout and 2 faulty"),
        (
            {"byzantine": 2, "wrong_holders": 1},
            "aggregator.f is 2, but secure.wrong_holders (sites that may send wrong shares) is only 1",
        ),
        ({"strict": False}, "requires norm proofs"),
        ({"weighted": True, "scale": 1.0}, "does not support example weights"),
        ({"ring": Ring.W64}, "64-bit integers, expected 32"),
        ({"degree": 8}, "8 neighbours, but protection"),
        ({"scale": 2.0**20}, "could wrap around: lower the scale"),
        ({"min_survivors": 4}, "min_survivors (the fewest updates in a sum) is 4"),
    ],
)
def test_unsafe_shares_session_is_refused(changes: dict[str, object], reason: str) -> None:
    run = share_server(TEN, shared(TEN, **changes))
    site = run.sites[TEN.ids[0]]
    known = local(run.described)
    assert site.join(run.collection.offer(), known) is None
    assert site.refusal is not None
    assert site.refusal.code == "policy"
    assert reason in site.refusal.reason


@pytest.mark.parametrize("rule", ["geometric-median", "centered-clipping"])
def test_a_rule_that_weighs_one_more_than_another_is_refused_before_anything_is_shared(rule: str) -> None:
    run = share_server(TEN, shared(TEN, rule=rule))
    site = run.sites[TEN.ids[0]]
    assert site.join(run.collection.offer(), local(run.described)) is None
    assert site.refusal is not None
    assert site.refusal.code == "policy"
    assert "does not allow unequal_weights" in site.refusal.reason
    UNEQUAL.require(run.described)
