"""Asynchronous secure aggregation weights updates by staleness, and the server cannot use that to isolate one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from foedus.privacy.secagg.abort import AbortCode
from foedus.privacy.secagg.client.masking import encode_input
from foedus.privacy.secagg.client.member import BufferedUpdate
from foedus.privacy.secagg.client.model_reuse import ModelUse
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.crypto.prg import Ring
from foedus.privacy.secagg.parameters.staleness import balance_weights, is_balanced
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secrets import Secret
from hypothesis import given
from hypothesis import strategies as st
from masked_sessions import Server, federation, local, server, session

EIGHT = federation(8)
ALLOWED = SumPolicy(mixed_models=True)
OLDER = BufferedUpdate(b"o" * 32, 1024)


def offered(
    weights: tuple[int, ...], policy: SumPolicy = ALLOWED, prepared: BufferedUpdate | None = OLDER, **changes: Any
) -> Server:
    run = server(EIGHT, session(EIGHT, staleness=weights, ring=Ring.W64, **changes), policy=policy)
    run.offer(known=local(run.described, prepared=prepared))
    return run


def refusals(run: Server) -> set[tuple[AbortCode, str]]:
    return {(site.refusal.code, site.refusal.reason) for site in run.sites.values() if site.refusal}


@pytest.mark.parametrize("examples", [None, (1, 2, 3, 4, 5, 6, 7, 1024)])
def test_the_sum_is_that_of_the_discounted_updates(examples: tuple[int, ...] | None) -> None:
    weights = (1024, 1024, 724, 1024, 591, 1024, 512, 724)
    weighed = examples or (1,) * 8
    run = offered(weights, weighted=examples is not None)
    run.weights = dict(zip(EIGHT.ids, weighed, strict=True)) if examples else None
    for _ in range(2):
        run.send()
    run.mask()
    for _ in range(2):
        run.send()
    found = run.require_exact()
    parts = zip(EIGHT.ids, weights, weighed, strict=True)
    expected = sum(run.updates[site] * weight / 1024 * many for site, weight, many in parts) / sum(weighed)
    np.testing.assert_allclose(found.mean_D(), expected, atol=1 / run.described.scale)


@pytest.mark.adversarial
@pytest.mark.parametrize("weights", [(1024, *(1,) * 7), (1024, *(256,) * 7), (1024, 1024, 1024, *(64,) * 5)])
def test_nobody_joins_a_sum_in_which_few_updates_weigh_nearly_everything(weights: tuple[int, ...]) -> None:
    run = offered(weights)
    assert {code for code, _ in refusals(run)} == {AbortCode.SELECTION_TOO_SMALL}
    assert not run.collection.keys


@pytest.mark.adversarial
def test_nobody_acknowledges_survivors_among_whom_an_update_stands_out() -> None:
    run = offered((1024, 1024, 1024, 1024, 1024, 300, 300, 300))
    for _ in range(2):
        run.send()
    assert not refusals(run)
    run.mask(absent=EIGHT.ids[2:5])  # the server says that these were late
    run.send()
    assert {site.refusal.code for site in run.sites.values() if site.refusal} == {AbortCode.SELECTION_TOO_SMALL}
    assert not run.collection.acks
    assert run.collection.phase is MaskingPhase.ACKS


@pytest.mark.adversarial
def test_weights_with_a_common_divisor_leave_nothing_of_one_update() -> None:
    """Were whole numbers weighted, a sum with 1023 and seven times 1024 would be the one update, modulo 1024."""
    described = session(EIGHT, staleness=(1023, *(1024,) * 7))
    update_D = np.linspace(-1, 1, 40, dtype=np.float32)
    seed = Secret(bytes(32))
    words_D = encode_input(described, update_D, seed, None, 512 / 1024)
    assert np.any(words_D % 2), "half of it is no multiple of anything"
    np.testing.assert_allclose(words_D.view(np.int32) / described.scale, update_D / 2, atol=1 / described.scale)


def test_a_site_that_has_not_allowed_it_sums_no_updates_from_different_models() -> None:
    (refused,) = refusals(offered((1024,) * 8, SumPolicy()))
    assert refused == (
        AbortCode.POLICY,
        "the updates start from different models; this site does not allow mixed_models",
    )


@pytest.mark.parametrize("prepared", [None, BufferedUpdate(b"o" * 32, 1000)])
def test_staleness_weight_is_capped_by_assignment(prepared: BufferedUpdate | None) -> None:
    (refused,) = refusals(offered((1024,) * 8, prepared=prepared))
    assert refused[1].startswith("this site's staleness weight is 1024 in the secure aggregation session")


def test_an_update_is_remembered_by_the_model_that_it_starts_from() -> None:
    run = offered((1024,) * 8)
    assert {site.state.base_digest for site in run.sites.values()} == {OLDER.model_digest}
    again = server(EIGHT, replace(run.described, round=4), policy=ALLOWED)
    used = ModelUse("spring", 3, 2, frozenset(EIGHT.ids))
    again.offer(known=local(again.described, prepared=OLDER, trainings=(used,)))
    assert all(reason.startswith("model-reused") for _, reason in refusals(again))
    assert len(refusals(again)) == 1


@given(weights=st.lists(st.integers(1, 1024), min_size=5, max_size=9), least=st.integers(1, 5))
def test_weights_are_lowered_until_the_sum_hides_each_update(weights: list[int], least: int) -> None:
    found = balance_weights(weights, least)
    assert is_balanced(found, least)
    assert all(new <= old for new, old in zip(found, weights, strict=True))
    if is_balanced(weights, least):
        assert found == tuple(weights)
