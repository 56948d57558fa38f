"""A malicious server has some sites acknowledge a survivor list that differs from the one that it unmasks."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from foedus.extensions.frozen_modes.protocol.share_messages import Selection
from foedus.extensions.frozen_modes.server.share_reconstruction import reconstruct_sums
from foedus.privacy.secagg.client.model_reuse import ModelUse
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import deserialise_state, serialise_state
from foedus.privacy.secagg.crypto.signing import Kind
from foedus.privacy.secagg.parameters.descriptor import Mode
from foedus.privacy.secagg.parameters.thresholds import share_threshold
from foedus.privacy.secagg.protocol.messages import frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation, local, server, session
from shared_sums import ShareServer, share_server, shared

POLICY = SumPolicy(modes=frozenset({Mode.SHARES}), trainings_per_model=2)
TWENTY = federation(20)
COLLUDERS, AWARE, FOOLED = TWENTY.ids[:4], TWENTY.ids[4:13], TWENTY.ids[13:]
OPENED = tuple(sorted((*FOOLED, *COLLUDERS[:3])))
SHOWN = tuple(sorted((*AWARE, *COLLUDERS[:1])))  # to those who are fooled: none of them is in it
RULE = {"rule": "mda", "packing": 1, "wrong_holders": 0, "byzantine": 0}


def first_round() -> ShareServer:
    """A sum over ``OPENED``, which nine honest sites and four colluders acknowledge; others are shown ``SHOWN``."""
    run = share_server(TWENTY, shared(TWENTY, **RULE), choose=lambda _: list(OPENED), policy=POLICY)
    run.to(MaskingPhase.PRODUCTS)
    other = frame(Kind.SELECT, run.described.sid, Selection(dict.fromkeys(SHOWN, 1)).to_bytes())
    for site, message in run.collection.close().items():
        reply = run.sites[site].receive(other if site in FOOLED else message)
        assert reply is not None
        if site not in FOOLED:
            run.take(reply)
    run.send(absent=FOOLED)
    assert not run.refusals
    return run


def second_round(run: ShareServer, known: frozenset[bytes] | None) -> ShareServer:
    """Of the same model, among those who were fooled and the colluders; all but one of ``OPENED`` are summed."""
    now = tuple(sorted((*FOOLED, *COLLUDERS)))
    small = {"colluders": 3, "privacy_threshold": 3, "dropouts": 1, "min_sites": 6, "min_survivors": 6}
    described = shared(TWENTY, **RULE, **small, participants=now, round=4)
    described = replace(described, threshold=share_threshold(len(now), 3, 0))
    sites = [site for site in TWENTY.sites(POLICY) if site.id in now]
    again = share_server(
        TWENTY,
        described,
        choose=lambda _: [site for site in OPENED if site != FOOLED[0]],
        policy=POLICY,
        sites=sites,
        updates=run.updates,
    )
    before = (ModelUse("spring", 3, run.described.colluders, known),)
    for site in sites:
        trainings = before if site.id in FOOLED else ()
        again.take(site.join(again.collection.offer(), local(described, trainings=trainings)))
    return again


@pytest.fixture(scope="module")
def first() -> ShareServer:
    return first_round()


def test_a_sum_is_known_to_those_alone_who_have_seen_that_enough_acknowledge_it(first: ShareServer) -> None:
    for id_, site in first.sites.items():
        assert site.state.summed == (frozenset() if id_ in FOOLED else frozenset(OPENED))
        assert site.state.sent


def test_site_shown_another_survivor_list_refuses_reuse(first: ShareServer) -> None:
    known = first.sites[FOOLED[0]].state.summed or None
    again = second_round(first, known)
    for site in FOOLED:
        refusal = again.sites[site].refusal
        assert refusal is not None
        assert "does not know which sum was unmasked" in refusal.reason


def test_control_whoever_took_its_own_list_for_the_sum_would_be_told_apart(first: ShareServer) -> None:
    again = second_round(first, frozenset(SHOWN))
    again.to(MaskingPhase.SUMS)
    (one,), (two,) = reconstruct_sums(first.collection), reconstruct_sums(again.collection)
    difference_D = (one.sum_D - two.sum_D) / first.described.scale
    np.testing.assert_allclose(difference_D, first.updates[FOOLED[0]], atol=0.01)


def test_the_acknowledgements_of_another_list_end_the_session_and_tell_nothing() -> None:
    run = first_round()
    acks = next(message for site, message in run.outbox.items() if site in AWARE)
    fooled = run.sites[FOOLED[0]]
    assert fooled.receive(acks) is None
    assert fooled.refusal is not None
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
