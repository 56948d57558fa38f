"""The ``shares`` mode with a server that cheats or restarts: no site helps to open two sums or reveals an update."""

from __future__ import annotations

import pytest
from foedus.extensions.frozen_modes.protocol.share_messages import (
    EncryptedShare,
    Selection,
    ShareDelivery,
    detach_shares,
    hash_selection,
)
from foedus.privacy.secagg.client.state import Stage
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from foedus.privacy.secagg.protocol.messages import encode_signed_list, frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from malicious_servers import requires
from shared_attacks import COLLUDERS, HONEST, LIAR, TEN, at, attempt
from shared_sums import ShareServer, share_server, shared
from sketch_attacks import fails

pytestmark = pytest.mark.adversarial


# servers that lie


def selecting(run: ShareServer, weights: dict[bytes, int]) -> bytes:
    return frame(Kind.SELECT, run.described.sid, Selection(weights).to_bytes())


def one_more(victim: bytes, usual: int) -> dict[bytes, int]:
    return dict.fromkeys(TEN.ids, usual) | {victim: usual + 1}


@pytest.mark.sample("weights0")
@pytest.mark.parametrize("weights", [one_more(TEN.ids[3], 1023), one_more(TEN.ids[3], 1), dict.fromkeys(TEN.ids, 2)])
def test_updates_that_do_not_weigh_the_same_are_not_summed(weights: dict[bytes, int]) -> None:
    run = at(MaskingPhase.PRODUCTS)
    for site in HONEST:
        requires(run.sites[site], selecting(run, weights), "policy")


def test_two_selections_are_never_both_summed() -> None:
    run = at(MaskingPhase.PRODUCTS)
    left, right = (dict.fromkeys(TEN.ids, 1), dict.fromkeys(TEN.ids[:9], 1))
    halves = (HONEST[:4], left), (HONEST[4:], right)
    challenge = challenge_of(run)
    for half, weights in halves:
        view = hash_selection(run.described.sid, challenge, Selection(weights))
        acks = [SignedMessage.from_bytes(answer) for site in half if (answer := said(run, site, weights)) is not None]
        acks += [sign(run.sites[site].member.key, Kind.ACK, run.described.sid, view) for site in COLLUDERS]
        acks.sort(key=lambda message: message.sender)
        for site in half:
            requires(run.sites[site], frame(Kind.ACK_LIST, run.described.sid, encode_signed_list(acks)), "too-few")
    # And who has acknowledged one selection answers no other.
    other = at(MaskingPhase.ACKS).sites[TEN.ids[5]]
    requires(other, frame(Kind.SELECT, run.described.sid, Selection(left).to_bytes()), "bad-message")


def challenge_of(run: ShareServer) -> bytes:
    sharing = run.sites[TEN.ids[5]].state.sharing
    assert sharing is not None
    return sharing.challenge


def said(run: ShareServer, site: bytes, weights: dict[bytes, int]) -> bytes | None:
    return run.sites[site].receive(selecting(run, weights))


def test_two_lists_of_keys_are_dealt_for_but_agreed_on_by_nobody() -> None:
    """Each half of the sites is shown the keys of that half and of the colluders."""
    run = share_server(TEN, shared(TEN, min_sites=5, privacy_threshold=2, packing=1))
    run.offer()
    run.collection.close()
    sid = run.described.sid
    keys = {site: SignedMessage.from_bytes(run.sites[site].sent[0]) for site in TEN.ids}
    for half in (HONEST[:5], HONEST[3:]):
        shown = sorted({*half, *COLLUDERS})
        listed = encode_signed_list([keys[site] for site in shown])
        for site in half:
            if run.sites[site].state.stage is Stage.KEYS_SENT:
                run.sites[site].receive(frame(Kind.KEY_LIST, sid, listed))
        run.deal(set(TEN.ids) - set(half))
    assert all(refusal.code == "bad-list" for refusal in run.refusals)
    fails(run.collection.close, "too-few")


def test_boxes_are_opened_only_for_what_was_agreed_on() -> None:
    run = at(MaskingPhase.AGREEMENTS)
    site = run.sites[LIAR]
    boxes = tuple(
        EncryptedShare(
            dealer, next(box.ciphertext for box in detach_shares(run.sites[dealer].sent[1])[1] if box.other == LIAR)
        )
        for dealer in TEN.ids
        if dealer != LIAR
    )
    requires(site, frame(Kind.BOXES, run.described.sid, ShareDelivery((), boxes).to_bytes()), "bad-message")


# other attempts


def test_site_refuses_retry_after_acknowledging_a_selection() -> None:
    """Otherwise two sets of sites could each reconstruct a sum. The acknowledgement quorum prevents that."""
    run = at(MaskingPhase.ACKS)
    again = attempt(run)
    again.offer()
    again.send()
    for site in TEN.ids:
        assert again.sites[site].refusal is not None
        assert "sum that this site approved in an earlier attempt" in again.sites[site].refusal.reason


def test_a_server_cannot_make_a_site_forget_that_it_has_acknowledged() -> None:
    run = at(MaskingPhase.ACKS)
    site = run.sites[LIAR]
    requires(site, frame(Kind.ACK_LIST, run.described.sid, b"nonsense"), "bad-message")
    again = attempt(run)
    again.offer()
    requires(site, again.collection.close()[LIAR], "policy")


def test_before_that_another_attempt_is_made_once_more_and_then_no_more() -> None:
    run = at(MaskingPhase.DEALS)
    again = attempt(run)
    again.to(MaskingPhase.PRODUCTS)
    third = attempt(again)
    third.offer()
    assert not third.collection.masks.keys
    refusal = third.sites[LIAR].refusal
    assert refusal is not None
    assert "in 2 attempts" in refusal.reason
