"""A site's answers in a session of sketches, from the survivors on, and in one of shares.

Every list is agreed on before anything is answered that depends on it: the survivors by the deals that are about them,
the deals by agreements, the selection by acknowledgements. Holders that answered about different lists would together
tell a server more than products: each list gives it another equation.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from operator import itemgetter

from ....errors import InvalidUpdate, SecureSumFailed
from ...secrets import Secret
from ...sharing.field import ELEMENT_BYTES, Elements, from_bytes, to_bytes
from ..abort import AbortCode, abort
from ..crypto.keys import agree, load_private_key
from ..crypto.signing import Kind, SignedMessage, sign
from ..parameters.descriptor import Mode
from ..protocol.checks import require_effective_size, require_enough, require_signed, view_digest
from ..protocol.dealing import build_scheme, compute_products, compute_sum_share, extract_vector_share, stream_products
from ..protocol.messages import Keys, Unmask, read_signed_list
from ..protocol.selected_groups import assign_selected_groups
from ..protocol.share_messages import (
    Deal,
    EncryptedShare,
    Selection,
    ShareDelivery,
    SumDigest,
    SumShares,
    attach_shares,
    hash_deals,
    hash_proofs,
    hash_selection,
    hash_shares,
)
from ..protocol.share_sizes import is_out_of_band, proof_elements
from .consistency import (
    accept_key_list,
    accept_survivors,
    require_agreement,
    require_single_unmasking,
    select_revealed_shares,
)
from .member import Member
from .share_files import derive_share_keys, open_share_readers, read_vector, reveal_sums, write_sums
from .sketching import decrypt_share, prove_norm, unpack_vector
from .state import ERASED, Exposure, Handlers, SharingState, SiteState, Stage


def _settle(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:  # noqa: ARG001
    """Survivors -> nothing yet: the sketch is made of the update, which is not at hand (``sketching``)."""
    settled = accept_survivors(state, body)
    build_scheme(settled.descriptor, settled.survivors)  # or nobody needs this site's sketch
    return replace(settled, stage=Stage.SETTLED, seed=ERASED, mask_key=ERASED), b""


def _settle_members(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:  # noqa: ARG001
    """KeyList -> nothing yet: the update to be shared is not at hand (``sharing_updates``), or still to be made."""
    session = state.descriptor
    known = accept_key_list(state, body)
    build_scheme(session, known.members)
    require_single_unmasking(known, session.participants, session.needed_acks)
    _require_agreeable(known)
    view = view_digest(session.sid, known.keys, (), ())
    after = replace(known, stage=Stage.SETTLED, survivors=known.members, view=view, seed=ERASED, mask_key=ERASED)
    return after, b""


def _require_agreeable(state: SiteState) -> None:
    """That boxes can be sealed for everybody, before any is."""
    seal_key = load_private_key(state.seal_key)
    for message in state.keys:
        try:
            agree(seal_key, Keys.from_bytes(message.body).seal_key)
        except SecureSumFailed as error:
            raise abort(AbortCode.BAD_KEY, str(error), [message.sender]) from None


def _agree(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Deals -> Agree: these deals, and from now on no others. Each is an acknowledgement of the survivors too."""
    sid, sharing = state.descriptor.sid, _sharing(state)
    deals = read_signed_list(body, Kind.DEAL, sid)
    _require_dealt(state, deals, state.view, state.survivors)
    agreement = hash_deals(sid, state.view, deals)
    try:
        filed = is_out_of_band(state.descriptor)
        vector_L = read_vector(state, sharing.vector, member) if filed else unpack_vector(sharing)
        boxes, own_proof = prove_norm(state, vector_L, agreement)
    except InvalidUpdate as error:
        raise abort(AbortCode.BAD_DEALER, str(error), [state.site]) from None
    agreed = sign(member.key, Kind.AGREE, sid, Deal(agreement, hash_shares(boxes)).to_bytes())
    kept = SharingState(
        deal=agreed.to_bytes(),
        own=sharing.own,
        own_proof=own_proof,
        deals=deals,
        agreement=agreement,
        challenge=agreement,
    )
    return replace(state, stage=Stage.AGREED, sharing=kept), attach_shares(agreed, boxes)


def _confirm(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Proofs -> Confirm: these proofs, and from now on no others; who has sent none is no dealer any more."""
    sid, sharing = state.descriptor.sid, _sharing(state)
    proofs = read_signed_list(body, Kind.AGREE, sid)
    _require_dealt(state, proofs, sharing.agreement, [deal.sender for deal in sharing.deals])
    proving = {proof.sender for proof in proofs}
    deals = tuple(deal for deal in sharing.deals if deal.sender in proving)
    challenge = hash_proofs(sid, sharing.agreement, proofs)
    kept = replace(sharing, deal=b"", deals=deals, proofs=proofs, challenge=challenge)
    return replace(state, stage=Stage.CONFIRMED, sharing=kept), sign(
        member.key, Kind.CONFIRM, sid, challenge
    ).to_bytes()


def _require_dealt(state: SiteState, dealt: Sequence[SignedMessage], view: bytes, among: Collection[bytes]) -> None:
    """What was dealt is of enough sites, this one among them, and all after the same.

    Raises:
        SecureSumFailed: it is not.
    """
    session, members, own = state.descriptor, set(state.survivors), _sharing(state).deal
    require_signed(dealt, state.keys_by_site)
    for message in dealt:
        deal = Deal.from_bytes(message.body)
        if message.sender not in among or deal.view != view:
            raise abort(AbortCode.BAD_LIST, "a deal is of another view of this session", [message.sender])
        if set(deal.digests) != members - {message.sender}:
            raise abort(AbortCode.BAD_LIST, "a deal is not one for every other survivor", [message.sender])
    require_enough(len(dealt), session.needed_acks, "sites have acknowledged the survivors")
    require_enough(len(dealt), session.needed_survivors, "sites have dealt")
    build_scheme(session, state.survivors).require_masks([message.sender for message in dealt])
    if not any(own.startswith(message.to_bytes()) for message in dealt):
        raise abort(AbortCode.LATE, "the deals do not hold the one that this site has sent")


def _answer(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Boxes -> Products: of the sketches of every two dealers, masked by all the mask dealers that were agreed on."""
    session, sharing = state.descriptor, _sharing(state)
    strict, sid = session.strict, session.sid
    received = ShareDelivery.from_bytes(body, Kind.CONFIRM if strict else Kind.AGREE, sid)
    agreed = sharing.challenge if strict else Deal(sharing.agreement, {}).to_bytes()
    require_agreement(state, received.agreements, agreed, {deal.sender for deal in sharing.deals})
    dealing = build_scheme(session, state.survivors)
    count = proof_elements(dealing.width)
    proofs = _opened(state, Kind.AGREE, sharing.proofs, received.proofs, sharing.own_proof, lambda _: count)
    kept = SharingState(challenge=sharing.challenge)
    if is_out_of_band(session):
        if received.boxes:
            raise abort(AbortCode.BAD_LIST, "boxes are in a message where they are to be fetched")
        keys = derive_share_keys(state)
        with open_share_readers(state, keys, member) as read:
            answer = stream_products(dealing, read, proofs, sharing.agreement, sharing.challenge)
        kept = replace(kept, deals=sharing.deals, shares=tuple(sorted(keys.items(), key=itemgetter(0))))
    else:
        boxes = _opened(state, Kind.DEAL, sharing.deals, received.boxes, sharing.own, dealing.num_elements)
        answer = compute_products(dealing, boxes, proofs, sharing.agreement, sharing.challenge)
        kept = replace(
            kept, shares=tuple((dealer, extract_vector_share(dealing, box_B)) for dealer, box_B in boxes.items())
        )
    after = replace(state, stage=Stage.ANSWERED, seal_key=ERASED, sharing=kept)
    return after, sign(member.key, Kind.PRODUCTS, sid, answer.to_bytes()).to_bytes()


def _opened(
    state: SiteState,
    kind: Kind,
    dealt: Sequence[SignedMessage],
    boxes: Sequence[EncryptedShare],
    own: Secret,
    num_elements: Callable[[bytes], int],
) -> dict[bytes, Elements]:
    """What is in the boxes that the server has passed on, by dealer, and in this site's own.

    Raises:
        SecureSumFailed: "bad-list": they are not exactly those that their dealers have signed.
    """
    deals = {message.sender: Deal.from_bytes(message.body) for message in dealt}
    received = {box.other: box for box in boxes}
    if set(received) != set(deals) - {state.site}:
        raise abort(AbortCode.BAD_LIST, "the boxes are not those of the dealers agreed on")
    if any(box.digest != deals[dealer].digests[state.site] for dealer, box in received.items()):
        raise abort(AbortCode.BAD_LIST, "a box is not the one that its dealer has signed")
    return {
        dealer: from_bytes(own.reveal_bytes(), num_elements(dealer))
        if dealer == state.site
        else decrypt_share(state, kind, received[dealer], num_elements(dealer))
        for dealer in sorted(deals)
    }


def _acknowledge(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Select -> Ack: this one selection, and from now on no other. Of its shares it keeps no more than their sum."""
    session, sharing = state.descriptor, _sharing(state)
    selection = Selection.from_bytes(body)
    require_effective_size(selection.weights.values(), session.needed_survivors)
    shares = dict(sharing.shares)
    if not set(selection.sites) <= set(shares):
        raise abort(AbortCode.BAD_LIST, "a site is selected that has dealt nothing")
    if session.mode is Mode.SKETCH and set(selection.weights.values()) != {1}:
        raise abort(AbortCode.BAD_LIST, "a sum of masked updates cannot weigh one more than another")
    member.policy.require_weights(selection.weights.values())
    member.policy.require_mixed(session, selection.sites)
    view = hash_selection(session.sid, sharing.challenge, selection)
    dealing, weights = build_scheme(session, state.survivors), selection.weights
    groups = [{site: weights[site] for site in group} for group in assign_selected_groups(session, selection)]
    if is_out_of_band(session):
        summed = write_sums(state, shares, groups, member)
    else:
        summed = Secret(b"".join(to_bytes(compute_sum_share(dealing, shares, group)) for group in groups))
    after = replace(state, stage=Stage.ACKED, view=view, sharing=SharingState(selected=selection.sites, summed=summed))
    # T + K answers open the sum of what was shared, far fewer than acknowledge it: whoever has joins no other attempt.
    before = state.earlier[:-1] if session.mode is Mode.SHARES else state.earlier
    after = replace(after, masked=None, earlier=(*before, Exposure(session.participants, 0)))
    return after, sign(member.key, Kind.ACK, session.sid, view).to_bytes()


def _reveal(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """AckList -> Sum: shares of the sums of the selected, and with sketches those that open the updates' sum."""
    session, sharing = state.descriptor, _sharing(state)
    require_agreement(state, read_signed_list(body, Kind.ACK, session.sid), state.view, state.survivors)
    given, summed = Unmask(select_revealed_shares(state, sharing.selected)), sharing.summed.reveal_bytes()
    if is_out_of_band(session):
        groups = assign_selected_groups(session, Selection(dict.fromkeys(sharing.selected, 1)))
        answer = SumDigest(given, reveal_sums(state, sharing.summed, len(groups), member)).to_bytes()
    else:
        answer = SumShares(given, from_bytes(summed, len(summed) // ELEMENT_BYTES)).to_bytes()
    after = replace(state, stage=Stage.REVEALED, held=(), survivors=sharing.selected, sharing=None)
    return after, sign(member.key, Kind.SUM, session.sid, answer).to_bytes()


def _sharing(state: SiteState) -> SharingState:
    assert state.sharing is not None  # noqa: S101  (in every stage from masking to the sum)
    return state.sharing


SKETCH_HANDLERS: Handlers = {
    Kind.SURVIVORS: (Stage.MASKED, _settle),
    Kind.DEALS: (Stage.DEALT, _agree),
    Kind.BOXES: (Stage.AGREED, _answer),
    Kind.SELECT: (Stage.ANSWERED, _acknowledge),
    Kind.ACK_LIST: (Stage.ACKED, _reveal),
}
STRICT_SKETCH_HANDLERS: Handlers = SKETCH_HANDLERS | {
    Kind.PROOFS: (Stage.AGREED, _confirm),
    Kind.BOXES: (Stage.CONFIRMED, _answer),
}
SHARES_HANDLERS: Handlers = STRICT_SKETCH_HANDLERS | {Kind.KEY_LIST: (Stage.KEYS_SENT, _settle_members)}
