"""The ``sketch`` mode with a malicious server: sites answer and unmask only what they have agreed on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest
from foedus.extensions.frozen_modes.protocol.share_messages import (
    Deal,
    EncryptedShare,
    Selection,
    ShareDelivery,
    SumShares,
    detach_shares,
    hash_deals,
)
from foedus.extensions.frozen_modes.sharing.sketches import ROWS
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from foedus.privacy.secagg.protocol.messages import SecretKind, encode_signed_list, frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from malicious_servers import requires
from masked_sessions import federation, local
from sketched_sums import SketchServer, sketch_server, sketched

pytestmark = pytest.mark.adversarial

TEN = federation(10)
COLLUDERS, HONEST = TEN.ids[:2], TEN.ids[2:]


def at(phase: MaskingPhase) -> SketchServer:
    run = sketch_server(TEN, sketched(TEN))
    run.to(phase)
    return run


def selecting(run: SketchServer, weights: Mapping[bytes, int]) -> bytes:
    return frame(Kind.SELECT, run.described.sid, Selection(weights).to_bytes())


def signed_by(run: SketchServer, kind: Kind, sites: Sequence[bytes], body: bytes) -> list[SignedMessage]:
    """Colluders would sign anything."""
    return [sign(run.sites[site].member.key, kind, run.described.sid, body) for site in sorted(sites)]


# selections that do not hide


@pytest.mark.parametrize(("weights", "code"), [([1] * 4, "selection-too-small"), ([2] * 6, "bad-list")])
def test_a_selection_that_does_not_hide_an_update_is_refused(weights: list[int], code: str) -> None:
    run = at(MaskingPhase.PRODUCTS)
    assert run.described.needed_survivors == 5
    message = selecting(run, dict(zip(HONEST, weights, strict=False)))
    requires(run.sites[HONEST[0]], message, code)


def test_a_selection_of_a_site_that_has_dealt_nothing_is_refused() -> None:
    run = sketch_server(TEN, sketched(TEN))
    run.to(MaskingPhase.PRODUCTS, {TEN.ids[9]: MaskingPhase.DEALS})
    requires(run.sites[HONEST[0]], selecting(run, dict.fromkeys(TEN.ids[4:], 1)), "bad-list")


# unmasking


def test_of_every_site_one_secret_is_opened_and_whose_seed_the_selection_says() -> None:
    run = at(MaskingPhase.SUMS)
    selected = set(run.collection.selected)
    assert 5 <= len(selected) < 10
    for site in run.sites.values():
        shares = SumShares.from_bytes(SignedMessage.from_bytes(site.sent[-1]).body, ROWS).unmask.shares
        assert [item.owner for item in shares] == list(TEN.ids)
        assert {item.owner for item in shares if item.which is SecretKind.SEED} == selected
        assert site.receive(selecting(run, dict.fromkeys(TEN.ids[:7], 1))) is None
        assert site.refusal is not None
        assert site.refusal.code == "already-revealed"


# lists of deals


def deals_message(run: SketchServer, sites: Sequence[bytes]) -> bytes:
    deals = [run.collection.deals[site] for site in sorted(sites)]
    return frame(Kind.DEALS, run.described.sid, encode_signed_list(deals))


def shown_two_lists(run: SketchServer) -> list[bytes | None]:
    """Each half of the honest sites is shown the deals without one mask dealer; the colluders agree to everything."""
    masking = [site for site in run.collection.dealing.mask_dealers if site in HONEST]
    left_out = (masking[0], masking[1])
    rest = [site for site in HONEST if site not in left_out]
    answers: list[bytes | None] = []
    for gone, half in zip(left_out, (rest[:3], rest[3:]), strict=True):
        dealers = [site for site in TEN.ids if site != gone]
        deals = [run.collection.deals[site] for site in dealers]
        agreement = hash_deals(run.described.sid, run.collection.view, deals)
        for site in half:
            assert run.sites[site].receive(deals_message(run, dealers)) is not None
        agreements = [detach_shares(run.sites[site].sent[-1])[0] for site in half]
        agreements = sorted(
            [*agreements, *signed_by(run, Kind.AGREE, COLLUDERS, Deal(agreement, {}).to_bytes())],
            key=lambda one: one.sender,
        )
        for site in half:
            boxes = tuple(box_for(run, dealer, site) for dealer in dealers if dealer != site)
            message = frame(Kind.BOXES, run.described.sid, ShareDelivery(tuple(agreements), boxes).to_bytes())
            answers.append(run.sites[site].receive(message))
    return answers


def box_for(run: SketchServer, dealer: bytes, holder: bytes) -> EncryptedShare:
    deal = next(message for message in run.sites[dealer].sent if message[0] == Kind.DEAL)
    _, boxes = detach_shares(deal)
    return EncryptedShare(dealer, next(box.ciphertext for box in boxes if box.other == holder))


def test_two_lists_of_deals_are_answered_by_nobody() -> None:
    """Or else products with one set of masks and with another could be told from those with both."""
    assert set(shown_two_lists(at(MaskingPhase.DEALS))) == {None}


def test_a_list_of_deals_without_enough_masks_is_refused() -> None:
    run = at(MaskingPhase.DEALS)
    masking = run.collection.dealing.mask_dealers
    without = [site for site in TEN.ids if site not in masking[:2]]
    site = next(site for site in without if site in HONEST)
    requires(run.sites[site], deals_message(run, without), "too-few")


def test_a_list_of_deals_without_its_own_or_with_too_few_is_refused() -> None:
    run = at(MaskingPhase.DEALS)
    requires(run.sites[HONEST[0]], deals_message(run, [site for site in TEN.ids if site != HONEST[0]]), "late")
    requires(run.sites[HONEST[1]], deals_message(run, TEN.ids[:6]), "too-few")


def test_a_deal_of_another_view_is_refused() -> None:
    run = at(MaskingPhase.DEALS)
    deals = dict(run.collection.deals)
    (deals[COLLUDERS[0]],) = signed_by(run, Kind.DEAL, COLLUDERS[:1], bytes(32) + deals[COLLUDERS[0]].body[32:])
    message = frame(Kind.DEALS, run.described.sid, encode_signed_list([deals[site] for site in sorted(deals)]))
    requires(run.sites[HONEST[0]], message, "bad-list")


@pytest.mark.parametrize("what", ["spoilt", "of another holder", "missing"])
def test_a_box_that_is_not_the_one_dealt_is_refused(what: str) -> None:
    """A mask that does not reach its holder would be missing in its answer, and the products bare."""
    run = at(MaskingPhase.AGREEMENTS)
    honest = run.collection.close()[HONEST[0]]
    received = ShareDelivery.from_bytes(honest[33:], Kind.AGREE, run.described.sid)
    boxes = list(received.boxes)
    match what:
        case "spoilt":
            boxes[3] = EncryptedShare(boxes[3].other, bytes(len(boxes[3].ciphertext)))
        case "of another holder":
            boxes[3] = box_for(run, boxes[3].other, HONEST[1])
        case _:
            del boxes[3]
    message = frame(Kind.BOXES, run.described.sid, ShareDelivery(received.agreements, tuple(boxes)).to_bytes())
    requires(run.sites[HONEST[0]], message, "bad-list")


# attempts


def test_a_third_sketch_of_one_update_is_refused() -> None:
    run = at(MaskingPhase.PRODUCTS)
    for attempt, joins in ((2, True), (3, False)):
        again = replace(run.described, attempt=attempt)
        second = sketch_server(TEN, again, sites=list(run.sites.values()))
        if joins:
            second.to(MaskingPhase.PRODUCTS)
            continue
        site = run.sites[HONEST[0]]
        assert site.join(second.collection.offer(), local(again)) is None
        assert site.refusal is not None
        assert site.refusal.code == "policy"
        assert "another would reveal more" in site.refusal.reason


def test_a_site_that_has_acknowledged_a_selection_joins_no_attempt_with_other_sites() -> None:
    """The site that stays in the first attempt could open its sum of sketches together with the colluders."""
    first = at(MaskingPhase.ACKS)
    others = tuple(site for site in TEN.ids if site != HONEST[0])
    described = replace(first.described, attempt=2, participants=others, wrong_holders=1, byzantine=1)
    described = replace(described, threshold=described.share_threshold(len(others)))
    second = sketch_server(TEN, described, sites=list(first.sites.values()), updates=first.updates)
    second.offer()
    requires(second.sites[HONEST[5]], second.collection.close()[HONEST[5]], "policy")
