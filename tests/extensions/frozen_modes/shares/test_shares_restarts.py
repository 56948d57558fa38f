"""In ``shares`` mode, a site or server that restarts between any two phases resumes with identical messages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from foedus.errors import InvalidUpdate
from foedus.extensions.frozen_modes.server.share_phases import SharingServer
from foedus.extensions.frozen_modes.server.share_reconstruction import reconstruct_sums
from foedus.privacy.secagg.abort import AbortCode, Rejection
from foedus.privacy.secagg.client.state import ERASED, Stage, deserialise_state, serialise_state
from foedus.privacy.secagg.crypto.signing import Kind
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secrets import Secret
from masked_sessions import federation, local
from shared_sums import PHASES, ShareServer, deal, grouped_server, share_server, shared, shared_in_groups
from sketched_sums import SECRET

TEN, SIXTEEN = federation(10), federation(16)
BECAUSE = Rejection(AbortCode.POLICY, "because", (b"a" * 16,))


def one_sum() -> ShareServer:
    return share_server(TEN, shared(TEN))


def sums_of_groups() -> ShareServer:
    return grouped_server(SIXTEEN, shared_in_groups(SIXTEEN))


either = pytest.mark.parametrize("begun", [one_sum, sums_of_groups])


def at(phase: MaskingPhase) -> ShareServer:
    run = one_sum()
    run.to(phase)
    return run


def require_exact(run: ShareServer) -> None:
    for found in reconstruct_sums(run.collection):
        np.testing.assert_array_equal(found.sum_D, sum(run.plain[site] for site in found.survivors))


@pytest.mark.sample("one_sum")
@either
def test_a_state_is_read_as_it_was_stored_and_ends_without_a_secret(begun: Callable[[], ShareServer]) -> None:
    run = begun()
    for phase in PHASES:
        run.to(phase)
        for site in run.sites.values():
            state = site.state
            assert deserialise_state(serialise_state(state)) == state
            ended = deserialise_state(serialise_state(state.to_aborted(BECAUSE)))
            assert ended.stage is Stage.ENDED
            assert ended.sharing is None
            assert ended.exposures == state.exposures
            assert bool(state.exposures) == (phase is not MaskingPhase.KEYS)
            assert state.to_tombstone().exposures == state.exposures
            assert state.to_tombstone().sharing is None
            assert not any((ended.held, ended.seal_key, ended.mask_key, ended.seed, ended.rounding))


@pytest.mark.sample("one_sum")
@either
def test_every_message_repeated_gets_the_very_same_bytes(begun: Callable[[], ShareServer]) -> None:
    """Killed after the state was stored and before the answer left, or before the server had it."""
    run = begun()
    run.offer()
    site = run.sites[run.described.participants[0]]
    seen: list[tuple[bytes, bytes | None]] = [(run.collection.offer(), site.sent[-1])]
    for phase in PHASES[1:]:
        before = len(site.sent)
        run.to(phase)
        assert len(site.sent) == before + 1
        seen.append((run.outbox[site.id], None if phase is MaskingPhase.DEALS else site.sent[-1]))
        for message, reply in seen:
            state = site.state
            again = site.join(message, local(run.described)) if message == seen[0][0] else site.receive(message)
            assert again == reply
            assert site.state == state
    require_exact(run)


def test_an_update_is_dealt_once() -> None:
    run = share_server(TEN, shared(TEN))
    run.offer()
    run.send()
    site = run.sites[TEN.ids[0]]
    assert site.state.stage is Stage.SETTLED
    assert not any((site.state.seed, site.state.mask_key))  # of no use any more
    update_D = run.updates[site.id]
    for wrong_D in (update_D[:-1], update_D.astype(np.float64), np.full_like(update_D, np.nan)):
        with pytest.raises(InvalidUpdate):
            deal(site, wrong_D)  # type: ignore[arg-type]
    lost_state = site.stored
    lost = deal(site, update_D)
    assert deal(site, update_D + 1) == lost  # and not shares of another polynomial, or of another update
    assert len(site.state.exposures) == 1
    assert not site.state.rounding
    site.stored = lost_state  # killed before the state was stored: nothing has left
    fresh = deal(site, update_D)
    assert fresh != lost
    run.take(fresh)
    assert run.collection.receive(lost or b"") is not None
    run.deal({site.id})
    run.plain[site.id] = np.zeros(0)  # not asked for below
    run.to(MaskingPhase.SUMS)
    assert deal(site, update_D) is None
    assert site.refusal is not None
    assert "cannot secret-share an update while secure aggregation is in stage revealed" in site.refusal.reason


def test_what_cannot_be_made_again_as_it_was_signed_does_not_leave() -> None:
    """Other shares would be sealed under keys and nonces that were used before."""
    run = at(MaskingPhase.DEALS)
    site = run.sites[TEN.ids[0]]
    state, sent = site.state, list(site.sent)
    site.stored = serialise_state(replace(state, sharing=replace(state.sharing, draw=Secret(bytes(32)))))
    with pytest.raises(InvalidUpdate, match="differ from those that were signed"):
        deal(site, run.updates[site.id])
    assert site.sent == sent
    site.stored = serialise_state(state)
    assert deal(site, run.updates[site.id]) == sent[-1]


def test_a_site_keeps_no_longer_than_it_needs() -> None:
    run = at(MaskingPhase.DEALS)
    states = [run.sites[TEN.ids[0]].state]
    for phase in PHASES[2:]:
        run.to(phase)
        states.append(run.sites[TEN.ids[0]].state)
    dealt, agreed, confirmed, answered, acked, revealed = (state.sharing for state in states)
    assert dealt is not None
    assert dealt.vector
    assert agreed is not None
    assert not agreed.vector
    assert confirmed is not None
    assert not confirmed.deal
    assert states[2].seal_key
    assert not states[3].seal_key
    assert answered is not None
    assert answered.own == answered.own_proof == ERASED
    assert not answered.deals
    assert acked is not None
    assert not acked.shares
    assert acked.summed
    assert revealed is None


@pytest.mark.parametrize(
    ("begun", "killed_in"),
    [(one_sum, MaskingPhase.DEALS), (one_sum, MaskingPhase.PRODUCTS), (sums_of_groups, MaskingPhase.SUMS)],
)
def test_a_server_that_stored_messages_and_closes_goes_on_with_the_same_bytes(
    begun: Callable[[], ShareServer], killed_in: MaskingPhase
) -> None:
    run = begun()
    liar, roster = run.described.participants[2], run.collection.roster
    lies = PHASES.index(killed_in) >= PHASES.index(MaskingPhase.PRODUCTS)
    run.to(MaskingPhase.CONFIRMATIONS if lies else killed_in)
    if lies:  # with a liar, so that what is decided at random shows
        run.send_changed({liar: lambda body: b"\1" + body[1:]})
        run.to(killed_in)
    again = SharingServer(run.described, roster, SECRET, run.collection.choose)
    assert again.offer() == run.collection.offer()
    for phase in PHASES[: PHASES.index(killed_in) + 1]:
        for site in reversed(run.sites.values()):
            for message in site.sent:
                if message[0] == phase:
                    if phase is MaskingPhase.DEALS:
                        assert len(message) == again.deal_bytes(site.id)
                    assert again.receive(run.lied.get((site.id, phase), message)) is None
        if phase is not killed_in:
            outbox = again.close()
    assert outbox == run.outbox
    assert again.phase is run.collection.phase
    assert again.waiting == run.collection.waiting
    assert again.weights == run.collection.weights
    assert again.groups == run.collection.groups
    assert again.contributors == run.collection.contributors
    if killed_in is MaskingPhase.SUMS:
        require_exact(run)
        for one, other in zip(reconstruct_sums(again), reconstruct_sums(run.collection), strict=True):
            np.testing.assert_array_equal(one.sum_D, other.sum_D)
        assert liar not in again.selected
        assert [message[0] for message in run.sites[run.described.participants[0]].sent].count(Kind.SUM) == 1
