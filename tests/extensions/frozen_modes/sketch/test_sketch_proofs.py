"""Norm proofs of sketches: a site with an invalid proof is excluded, and sites never answer two lists of proofs."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.extensions.frozen_modes.protocol.dealing import SharingScheme
from foedus.extensions.frozen_modes.protocol.share_messages import (
    EncryptedShare,
    ShareDelivery,
    detach_shares,
    hash_proofs,
)
from foedus.extensions.frozen_modes.sharing.field import Elements, P, add
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from foedus.privacy.secagg.protocol.messages import encode_signed_list, frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation
from sketch_attacks import dealing_badly, masking_and_not, ready
from sketched_sums import SketchServer

pytestmark = pytest.mark.adversarial

TEN = federation(10)


def start(*, strict: bool = True) -> tuple[SketchServer, bytes]:
    """A session whose survivors are settled, and one of them that deals no masks."""
    run = ready(TEN, strict=strict)
    return run, masking_and_not(run)[1]


def refused(run: SketchServer) -> set[bytes]:
    assert run.collection.candidates is not None
    return set(run.collection.candidates.refused)


def wrap_around(dealing: SharingScheme, rows: Elements) -> None:
    """A value of the size of p in the sketch."""
    rows[:, 5] = add(rows[:, 5], np.uint64(P // 3))


@pytest.mark.parametrize("strict", [True, False])
def test_a_sketch_that_wraps_around_has_no_proof_and_is_implausible_without(
    strict: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, liar = start(strict=strict)
    dealing_badly(monkeypatch, [liar], wrap_around)
    run.deal()
    run.to(MaskingPhase.ACKS)
    assert refused(run) == {liar}
    assert run.collection.candidates is not None
    reason = run.collection.candidates.refused[liar]
    assert ("inconsistent with those of the other sites" in reason) is strict
    assert ("impossible inner products" in reason) is not strict
    run.to(MaskingPhase.SUMS)
    run.require_exact()


# lists of proofs


def shown_two_lists(run: SketchServer) -> list[bytes | None]:
    """Each half of the sites is shown the proofs without one site's; two colluders confirm everything."""
    sid, agreement = run.described.sid, agreement_of(run)
    colluders, honest, left_out = TEN.ids[:2], TEN.ids[2:8], TEN.ids[8:]
    proofs = {site: detach_shares(last(run, site, Kind.AGREE))[0] for site in TEN.ids}
    answers: list[bytes | None] = []
    for gone, half in zip(left_out, (honest[:3], honest[3:]), strict=True):
        shown = [proofs[site] for site in TEN.ids if site != gone]
        challenge = hash_proofs(sid, agreement, shown)
        for site in half:
            assert run.sites[site].receive(frame(Kind.PROOFS, sid, encode_signed_list(shown))) is not None
        confirmed = [SignedMessage.from_bytes(last(run, site, Kind.CONFIRM)) for site in half]
        confirmed += [sign(run.sites[site].member.key, Kind.CONFIRM, sid, challenge) for site in colluders]
        confirmed.sort(key=lambda message: message.sender)
        for site in half:
            dealers = [dealer for dealer in TEN.ids if dealer not in (gone, site)]
            boxes, proved_boxes = (
                tuple(box_for(run, dealer, site, kind) for dealer in dealers) for kind in (Kind.DEAL, Kind.AGREE)
            )
            body = ShareDelivery(tuple(confirmed), boxes, proved_boxes).to_bytes()
            answers.append(run.sites[site].receive(frame(Kind.BOXES, sid, body)))
    return answers


def agreement_of(run: SketchServer) -> bytes:
    sharing = run.sites[TEN.ids[0]].state.sharing
    assert sharing is not None
    return sharing.agreement


def last(run: SketchServer, site: bytes, kind: Kind) -> bytes:
    return next(message for message in reversed(run.sites[site].sent) if message[0] == kind)


def box_for(run: SketchServer, dealer: bytes, holder: bytes, kind: Kind) -> EncryptedShare:
    _, boxes = detach_shares(last(run, dealer, kind))
    return EncryptedShare(dealer, next(box.ciphertext for box in boxes if box.other == holder))


def test_two_lists_of_proofs_are_answered_by_nobody() -> None:
    run, _ = start()
    run.deal()
    run.to(MaskingPhase.AGREEMENTS)
    assert shown_two_lists(run) == [None] * 6


def test_products_are_not_answered_before_the_proofs_are_confirmed() -> None:
    run, _ = start()
    run.deal()
    run.to(MaskingPhase.AGREEMENTS)
    boxes = tuple(box_for(run, dealer, TEN.ids[0], Kind.DEAL) for dealer in TEN.ids[1:])
    site = run.sites[TEN.ids[0]]
    assert site.receive(frame(Kind.BOXES, run.described.sid, ShareDelivery((), boxes).to_bytes())) is None
    assert site.refusal is not None
    assert site.refusal.code == "bad-message"
    assert "unexpected secure aggregation message 'boxes' in stage agreed" in site.refusal.reason
