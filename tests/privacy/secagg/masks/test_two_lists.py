"""A malicious server has some sites acknowledge a survivor list that differs from the one that it unmasks."""

from __future__ import annotations

import pytest
from foedus.privacy.secagg.client.model_reuse import ModelUse
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import Stage, deserialise_state, serialise_state
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage
from foedus.privacy.secagg.protocol.messages import encode_signed_list, frame
from masked_sessions import federation, local, server, session

POLICY = SumPolicy(trainings_per_model=2)
TWENTY = federation(20)
FOOLED, OPENED = TWENTY.ids[0], TWENTY.ids[:14]


@pytest.fixture
def first():
    """A sum over ``OPENED``, of which one site is told that all twenty are in it."""
    run = server(TWENTY, session(TWENTY), policy=POLICY)
    run.offer()
    run.send()
    run.send()
    run.mask(absent=TWENTY.ids[14:])
    for site in TWENTY.ids[14:]:
        run.sites[site].mask(run.updates[site])
    run.send(absent=[FOOLED])
    shown = [run.sites[site].state.masked for site in TWENTY.ids]
    reply = run.sites[FOOLED].receive(frame(Kind.SURVIVORS, run.described.sid, encode_signed_list(shown)))
    assert SignedMessage.from_bytes(reply).kind is Kind.ACK
    run.send()
    assert run.require_exact().survivors == OPENED
    return run


def join_again(first, summed):
    """Offer the fooled site a sum from the same model, which lacks one site of ``OPENED``."""
    again, site = server(TWENTY, session(TWENTY, num_sites=13, round=4)), TWENTY.sites(POLICY)[0]
    earlier = ModelUse("spring", 3, first.described.colluders, summed)
    site.join(again.collection.offer(), local(again.described, trainings=(earlier,)))
    return site


def test_a_sum_is_known_to_those_alone_who_have_seen_that_enough_acknowledge_it(first) -> None:
    for site in OPENED:
        state = first.sites[site].state
        assert state.summed == (frozenset() if site == FOOLED else frozenset(OPENED))
        assert state.sent


def test_site_shown_another_survivor_list_refuses_reuse(first) -> None:
    site = join_again(first, first.sites[FOOLED].state.summed or None)
    assert "does not know which sum was unmasked" in site.refusal.reason


def test_control_a_site_that_took_its_own_list_for_the_sum_would_join(first) -> None:
    assert join_again(first, frozenset(first.sites[FOOLED].state.survivors)).state.stage is Stage.KEYS_SENT
    assert "1 of the 14 sites in that sum are excluded" in join_again(first, frozenset(OPENED)).refusal.reason


def test_the_acknowledgements_of_another_list_end_the_session_and_tell_nothing(first) -> None:
    fooled = first.sites[FOOLED]
    assert fooled.receive(first.outbox[OPENED[1]]) is None
    assert "confirmed different secure aggregation participants or messages" in fooled.refusal.reason
    assert fooled.state.summed == frozenset()


def test_a_sum_of_masked_updates_is_known_once_shares_are_given() -> None:
    made = federation(10)
    run = server(made, session(made))
    run.offer()
    run.send()
    run.send()
    run.mask(absent=made.ids[9:])
    run.send()
    site = run.sites[made.ids[0]]
    assert site.state.survivors == made.ids[:9]
    assert site.state.summed == frozenset()
    run.send()
    assert deserialise_state(serialise_state(site.state)).summed == frozenset(made.ids[:9])
    run.require_exact()
