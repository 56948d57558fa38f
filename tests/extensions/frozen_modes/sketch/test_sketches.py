"""The ``sketch`` mode with honest sites gives exact sums and close estimates of the distances."""

from __future__ import annotations

import numpy as np
import pytest
from by_definition import geometry
from foedus.extensions.frozen_modes.parameters.sketch import update_norm_bound
from foedus.privacy.secagg.crypto.prg import Ring
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation, local
from sketched_sums import SketchServer, sketch_server, sketched

TEN = federation(10)
Rows = np.ndarray


def whole(run: SketchServer, sites: tuple[bytes, ...]) -> Rows:
    return np.array([run.plain[site].view("<i4") for site in sites]).astype(np.int64)


@pytest.mark.parametrize("strict", [False, True])
def test_the_sum_of_the_selected_is_exact_and_everybody_is_judged(strict: bool) -> None:
    run = sketch_server(TEN, sketched(TEN, strict=strict))
    run.run()
    found = run.require_exact()
    assert found.faulty == ()
    assert run.refusals == []
    assert run.collection.candidates is not None
    assert run.collection.candidates.sites == TEN.ids
    assert not run.collection.candidates.refused
    assert len(found.survivors) == 10 - 2 - 2  # n - f - 2
    assert run.collection.waiting == frozenset()
    assert run.collection.revealing


def test_a_rule_is_shown_estimates_of_the_distances() -> None:
    run = sketch_server(TEN, sketched(TEN, num_coordinates=3000))
    run.to(MaskingPhase.ACKS)
    judged = run.collection.candidates
    assert judged is not None
    exact_PP = geometry(whole(run, judged.sites)).squared_PP
    off = judged.squared_PP[exact_PP > 0] / exact_PP[exact_PP > 0] - 1
    assert 0.005 < np.sqrt((off**2).mean()) < 0.08  # √(2 / 2048) = 0.03, but one J is behind all of them
    assert np.abs(off).max() < 0.25


def test_unclipped_update_is_excluded_by_its_sketch() -> None:
    """A site that does not clip; the server cannot see its update."""
    run = sketch_server(TEN, sketched(TEN))
    long_D = run.updates[TEN.ids[4]].astype(np.float64)
    long_D = np.rint(long_D * (1.4 * update_norm_bound(run.described) / np.linalg.norm(long_D))).astype("<i4")
    run.attack({TEN.ids[4]: long_D.view("<u4")})
    run.to(MaskingPhase.SUMS)
    assert run.collection.candidates is not None
    assert "exceeds the clip norm" in run.collection.candidates.refused[TEN.ids[4]]
    assert TEN.ids[4] not in run.require_exact().survivors


# what a session must be like


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"privacy_threshold": 1}, "2 sites may collude, but the privacy threshold is 1"),
        ({"privacy_threshold": 0, "colluders": 0}, "tolerates 0 colluding sites"),
        ({"dropouts": 2}, "Needs 11 sites to tolerate 2 colluding, 2 dropouts and 2 faulty; you have 10."),
        ({"wrong_holders": 3}, "Needs 12 sites to tolerate 2 colluding, 1 dropout and 3 faulty; you have 10."),
        ({"byzantine": 3}, "aggregator.f is 3, but secure.wrong_holders (sites that may send wrong shares) is only 2"),
        ({"packing": 2}, "secure.packing is 2, expected 1"),
        ({"packing": 0}, "secure.packing is 0, expected 1"),
        ({"weighted": True, "scale": 1.0}, "does not support example weights"),
        ({"ring": Ring.W64}, "64-bit integers, expected 32"),
        ({"degree": 8}, "8 neighbours, but protection"),
        ({"scale": 2.0**15}, "expected at most 1048576: lower the scale"),
        ({"min_survivors": 4}, "min_survivors (the fewest updates in a sum) is 4"),
    ],
)
def test_unsafe_sketch_session_is_refused(changes: dict[str, object], reason: str) -> None:
    run = sketch_server(TEN, sketched(TEN, **changes))
    site = run.sites[TEN.ids[0]]
    assert site.join(run.collection.offer(), local(run.described)) is None
    assert site.refusal is not None
    assert site.refusal.code == "policy"
    assert reason in site.refusal.reason
