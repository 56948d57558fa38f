"""Byzantine sites in ``sketch`` mode are identified or excluded, or the round aborts. The sum is never wrong."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from foedus.extensions.frozen_modes.protocol.share_messages import (
    Deal,
    EncryptedShare,
    Products,
    SumShares,
    attach_shares,
)
from foedus.extensions.frozen_modes.sharing.field import P, add
from foedus.extensions.frozen_modes.sharing.sketches import ROWS
from foedus.privacy.secagg.crypto.prg import Words
from foedus.privacy.secagg.crypto.signing import Kind, sign
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import federation
from sketch_attacks import fails, ready, require_estimates
from sketched_sums import SketchServer, sketch_server, sketched

pytestmark = pytest.mark.adversarial

TEN = federation(10)
LIAR, OTHER, THIRD = TEN.ids[3], TEN.ids[7], TEN.ids[8]


def as_steps(run: SketchServer, site: bytes) -> Words:
    """A site's update in whole numbers, rounded as usual."""
    return np.rint(run.updates[site].astype(np.float64) * run.described.scale).astype("<i4").view("<u4")


# another update than was judged


def test_a_poisoned_update_behind_an_honest_sketch_is_found_out_and_the_round_lost() -> None:
    run = sketch_server(TEN, sketched(TEN))
    honest = as_steps(run, TEN.ids[5])
    poison = (-3 * honest.view("<i4")).view("<u4")
    run.attack({LIAR: poison}, {LIAR: honest})
    run.to(MaskingPhase.SUMS)
    assert LIAR in run.collection.selected
    assert fails(run.result, "sketch-mismatch") == ()
    assert run.collection.revealing


# holders that lie about what they hold


def lying(run: SketchServer, by: int) -> Callable[[bytes], bytes]:
    """Every element of an answer, off by some amount."""

    def change(body: bytes) -> bytes:
        elements = np.frombuffer(body, "<u8").astype(np.uint64)
        return add(elements, np.uint64(by)).astype("<u8").tobytes()

    return change


def products_only(run: SketchServer, by: int) -> Callable[[bytes], bytes]:
    """The products, and no test."""
    collection = run.collection
    num_masking = len(set(collection.dealing.mask_dealers) & set(collection.deals))

    def change(body: bytes) -> bytes:
        honest = Products.from_bytes(body, len(collection.deals), num_masking, 0)
        return Products(
            add(honest.products_A, np.uint64(by)), honest.degrees_N, honest.masks_Z, honest.short_S
        ).to_bytes()

    return change


@pytest.mark.parametrize("lie", [lying, products_only])
def test_liars_and_drop_outs_are_named_and_the_distances_are_exact(
    lie: Callable[[SketchServer, int], Callable[[bytes], bytes]],
) -> None:
    run = sketch_server(TEN, sketched(TEN))
    run.to(MaskingPhase.AGREEMENTS, {THIRD: MaskingPhase.AGREEMENTS})
    run.send_changed({LIAR: lie(run, 5), OTHER: lie(run, P - 77)})
    run.to(MaskingPhase.ACKS)
    judged = run.collection.candidates
    assert judged is not None
    assert set(judged.refused) == {LIAR, OTHER}
    assert len(judged.sites) == 8
    assert THIRD in judged.sites  # it has dealt; only as a holder it is gone
    require_estimates(run)
    run.to(MaskingPhase.SUMS)
    run.require_exact()


@pytest.mark.parametrize("lie", [lying, products_only])
def test_with_one_liar_more_nothing_is_decoded_and_nobody_selected(
    lie: Callable[[SketchServer, int], Callable[[bytes], bytes]],
) -> None:
    run = sketch_server(TEN, sketched(TEN))
    run.to(MaskingPhase.AGREEMENTS)
    run.send_changed({site: lie(run, 5 + 7 * place**3) for place, site in enumerate((LIAR, OTHER, THIRD))})
    assert fails(run.collection.close, "undecodable") == ()
    assert run.collection.selected == ()
    assert not run.collection.revealing


def test_holders_that_lie_about_the_sum_are_named_and_the_check_still_holds() -> None:
    run = sketch_server(TEN, sketched(TEN))
    run.to(MaskingPhase.ACKS)

    def change(body: bytes) -> bytes:
        answer = SumShares.from_bytes(body, ROWS)
        return SumShares(answer.unmask, add(answer.sum_L, np.uint64(3))).to_bytes()

    run.send_changed({LIAR: change, OTHER: change})
    assert run.require_exact().faulty == tuple(sorted((LIAR, OTHER)))


# messages that are none


def test_messages_out_of_turn_or_of_the_wrong_shape_are_refused() -> None:
    run = ready(TEN)
    site = run.sites[LIAR]

    def says(kind: Kind, body: bytes, boxes: list[EncryptedShare] | None = None) -> str:
        message = sign(site.member.key, kind, run.described.sid, body)
        refusal = run.collection.receive(message.to_bytes() if boxes is None else attach_shares(message, boxes))
        assert refusal is not None
        assert refusal.blamed in ((LIAR,), ())
        return refusal.code

    # An acknowledgement of the survivors would be in the list of those of the selection.
    assert says(Kind.ACK, run.collection.masks.view) == "late"
    assert says(Kind.PRODUCTS, b"") == "late"
    others = [other for other in TEN.ids if other != LIAR]
    digests = {other: bytes(32) for other in others}
    assert says(Kind.DEAL, Deal(bytes(32), digests).to_bytes(), []) == "bad-list"
    assert says(Kind.DEAL, Deal(run.collection.view, {}).to_bytes(), []) == "bad-list"
    assert says(Kind.DEAL, Deal(run.collection.view, digests).to_bytes(), []) == "bad-message"
    short = [EncryptedShare(other, b"short") for other in others]
    deal = Deal(run.collection.view, {box.other: box.digest for box in short})
    assert says(Kind.DEAL, deal.to_bytes(), short) == "bad-message"
    assert says(Kind.DEAL, deal.to_bytes()) == "bad-message"  # no list of boxes behind it
    run.deal()
    run.to(MaskingPhase.AGREEMENTS, {LIAR: MaskingPhase.AGREEMENTS})
    assert says(Kind.AGREE, Deal(bytes(32), {}).to_bytes(), []) == "bad-list"
    assert says(Kind.AGREE, deal.to_bytes(), short) == "bad-list"
    assert run.collection.receive(run.sites[OTHER].sent[-1]) is None  # once more is no harm
    assert run.collection.receive(bytes(3_000_000)) is not None
