"""Client message handlers of Byzantine-robust secure aggregation (``protection = "sketch"`` or ``"shares"``).

Each remaining site (survivor) sends secret shares of its vector (a "deal") to the others (holders). They return shares
of all inner products, from which the server selects the updates to sum. ``strict`` sessions add a norm proof.
``boxes`` are encrypted shares and ``seal_key`` their X25519 key. Shape suffixes: L vector values, B share elements.

A quorum signs every list before a site sends a response that depends on it: deals confirm the survivors, agreements
confirm the deals, and acknowledgements confirm the selection. Otherwise the server could show holders different lists,
gain an extra equation from each, and learn more than the inner products.

A site that has acknowledged a selection joins no retry. T + K responses, far fewer than a majority, reveal a sum, so
the server could otherwise select one more site in the retry and subtract.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from operator import itemgetter

from ....errors import InvalidUpdate, SecureSumFailed
from ....privacy.secagg.abort import AbortCode, abort
from ....privacy.secagg.client.consistency import (
    accept_key_list,
    accept_survivors,
    require_agreement,
    require_single_unmasking,
    select_revealed_shares,
)
from ....privacy.secagg.client.member import Member
from ....privacy.secagg.client.state import ERASED, Exposure, Handlers, SharingState, SiteState, Stage
from ....privacy.secagg.crypto.keys import agree, load_private_key
from ....privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from ....privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ....privacy.secagg.protocol.checks import require_enough, require_signed, view_digest
from ....privacy.secagg.protocol.messages import Keys, Unmask, read_signed_list
from ....privacy.secrets import Secret
from ..protocol.dealing import build_scheme, compute_products, compute_sum_share, extract_vector_share, stream_products
from ..protocol.selected_groups import assign_selected_groups, require_effective_size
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
from ..sharing.field import ELEMENT_BYTES, Elements, from_bytes, to_bytes
from .share_files import derive_share_keys, open_share_readers, read_vector, reveal_sums, write_sums
from .sketching import decrypt_share, prove_norm, unpack_vector


def _handle_survivors(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:  # noqa: ARG001
    """Handle Survivors. There is no reply until the caller passes the update to ``share_sketch``."""
    settled = accept_survivors(state, body)
    build_scheme(settled.descriptor, settled.survivors)  # aborts if too few sites remain
    return replace(settled, stage=Stage.SETTLED, seed=ERASED, mask_key=ERASED), b""


def _handle_key_list(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:  # noqa: ARG001
    """Handle KeyList. There is no reply until the caller passes the update to ``share_update``."""
    session = state.descriptor
    known = accept_key_list(state, body)
    build_scheme(session, known.members)
    require_single_unmasking(known, session.participants, session.needed_acks)
    _require_valid_keys(known)
    view = view_digest(session.sid, known.keys, (), ())
    after = replace(known, stage=Stage.SETTLED, survivors=known.members, view=view, seed=ERASED, mask_key=ERASED)
    return after, b""


def _require_valid_keys(state: SiteState) -> None:
    """Check every site's encryption key before encrypting any share."""
    seal_key = load_private_key(state.seal_key)
    for message in state.keys:
        try:
            agree(seal_key, Keys.from_bytes(message.body).seal_key)
        except SecureSumFailed as error:
            raise abort(AbortCode.BAD_KEY, str(error), [message.sender]) from None


def _handle_deals(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle Deals: commit to this list of deals and reply with Agree. Each deal also acknowledges the survivors."""
    sid, sharing = state.descriptor.sid, _get_sharing(state)
    deals = read_signed_list(body, Kind.DEAL, sid)
    _validate_deals(state, deals, state.view, state.survivors)
    agreement = hash_deals(sid, state.view, deals)
    try:
        in_file = is_out_of_band(state.descriptor)
        vector_L = read_vector(state, sharing.vector, member) if in_file else unpack_vector(sharing)
        shares, own_proof = prove_norm(state, vector_L, agreement)
    except InvalidUpdate as error:
        raise abort(AbortCode.BAD_DEALER, str(error), [state.site]) from None
    agreed = sign(member.key, Kind.AGREE, sid, Deal(agreement, hash_shares(shares)).to_bytes())
    kept = SharingState(
        deal=agreed.to_bytes(),
        own=sharing.own,
        own_proof=own_proof,
        deals=deals,
        agreement=agreement,
        challenge=agreement,
    )
    return replace(state, stage=Stage.AGREED, sharing=kept), attach_shares(agreed, shares)


def _handle_proofs(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle Proofs: commit to this list of proofs and reply with Confirm. Dealers without a proof are dropped."""
    sid, sharing = state.descriptor.sid, _get_sharing(state)
    proofs = read_signed_list(body, Kind.AGREE, sid)
    _validate_deals(state, proofs, sharing.agreement, [deal.sender for deal in sharing.deals])
    proving = {proof.sender for proof in proofs}
    deals = tuple(deal for deal in sharing.deals if deal.sender in proving)
    challenge = hash_proofs(sid, sharing.agreement, proofs)
    kept = replace(sharing, deal=b"", deals=deals, proofs=proofs, challenge=challenge)
    return replace(state, stage=Stage.CONFIRMED, sharing=kept), sign(
        member.key, Kind.CONFIRM, sid, challenge
    ).to_bytes()


def _validate_deals(state: SiteState, messages: Sequence[SignedMessage], view: bytes, among: Collection[bytes]) -> None:
    """Abort unless enough sites, including this one, have dealt to all survivors under the same view."""
    session, members, own = state.descriptor, set(state.survivors), _get_sharing(state).deal
    require_signed(messages, state.keys_by_site)
    for message in messages:
        deal = Deal.from_bytes(message.body)
        if message.sender not in among or deal.view != view:
            raise abort(
                AbortCode.BAD_LIST,
                "a site sent secret shares for different secure aggregation participants or messages than this site "
                "received",
                [message.sender],
            )
        if set(deal.digests) != members - {message.sender}:
            raise abort(
                AbortCode.BAD_LIST,
                "a site did not send exactly one secret share for every other remaining site",
                [message.sender],
            )
    require_enough(
        len(messages), session.needed_acks, "sites have confirmed the remaining secure aggregation participants"
    )
    require_enough(len(messages), session.needed_survivors, "sites have sent secret shares")
    build_scheme(session, state.survivors).require_masks([message.sender for message in messages])
    if not any(own.startswith(message.to_bytes()) for message in messages):
        raise abort(
            AbortCode.LATE,
            "secure aggregation continues without this site: the server did not include its secret shares",
        )


def _handle_shares(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle ShareDelivery: reply with all pairwise Products, masked by every agreed mask dealer."""
    session, sharing = state.descriptor, _get_sharing(state)
    strict, sid = session.strict, session.sid
    received = ShareDelivery.from_bytes(body, Kind.CONFIRM if strict else Kind.AGREE, sid)
    agreed = sharing.challenge if strict else Deal(sharing.agreement, {}).to_bytes()
    require_agreement(state, received.agreements, agreed, {deal.sender for deal in sharing.deals})
    scheme = build_scheme(session, state.survivors)
    count = proof_elements(scheme.width)
    proofs = _decrypt_shares(state, Kind.AGREE, sharing.proofs, received.proofs, sharing.own_proof, lambda _: count)
    kept = SharingState(challenge=sharing.challenge)
    if is_out_of_band(session):
        if received.boxes:
            raise abort(
                AbortCode.BAD_LIST,
                "received secret shares inside a message, but this secure aggregation session transfers them as files",
            )
        keys = derive_share_keys(state)
        with open_share_readers(state, keys, member) as read:
            answer = stream_products(scheme, read, proofs, sharing.agreement, sharing.challenge)
        kept = replace(kept, deals=sharing.deals, shares=tuple(sorted(keys.items(), key=itemgetter(0))))
    else:
        shares = _decrypt_shares(state, Kind.DEAL, sharing.deals, received.boxes, sharing.own, scheme.num_elements)
        answer = compute_products(scheme, shares, proofs, sharing.agreement, sharing.challenge)
        kept = replace(
            kept, shares=tuple((dealer, extract_vector_share(scheme, row_B)) for dealer, row_B in shares.items())
        )
    after = replace(state, stage=Stage.ANSWERED, seal_key=ERASED, sharing=kept)
    return after, sign(member.key, Kind.PRODUCTS, sid, answer.to_bytes()).to_bytes()


def _decrypt_shares(
    state: SiteState,
    kind: Kind,
    messages: Sequence[SignedMessage],
    shares: Sequence[EncryptedShare],
    own: Secret,
    num_elements: Callable[[bytes], int],
) -> dict[bytes, Elements]:
    """Decrypt the forwarded shares, and return them by dealer together with this site's own.

    Raises:
        SecureSumFailed: "bad-list" if they are not exactly the shares that the dealers signed.
    """
    deals = {message.sender: Deal.from_bytes(message.body) for message in messages}
    received = {share.other: share for share in shares}
    if set(received) != set(deals) - {state.site}:
        raise abort(
            AbortCode.BAD_LIST, "the encrypted shares that the server forwarded are not from the agreed list of sites"
        )
    if any(share.digest != deals[dealer].digests[state.site] for dealer, share in received.items()):
        raise abort(AbortCode.BAD_LIST, "an encrypted share is not the one that its sender has signed")
    return {
        dealer: from_bytes(own.reveal_bytes(), num_elements(dealer))
        if dealer == state.site
        else decrypt_share(state, kind, received[dealer], num_elements(dealer))
        for dealer in sorted(deals)
    }


def _handle_selection(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle Select: commit to this selection and reply with Ack. Keep only the sum of the vector shares."""
    session, sharing = state.descriptor, _get_sharing(state)
    selection = Selection.from_bytes(body)
    require_effective_size(selection.weights.values(), session.needed_survivors)
    shares = dict(sharing.shares)
    if not set(selection.sites) <= set(shares):
        raise abort(AbortCode.BAD_LIST, "the server selected an update for which this site has no secret share")
    if session.mode is Mode.SKETCH and set(selection.weights.values()) != {1}:
        raise abort(AbortCode.BAD_LIST, "protection 'sketch' requires weight 1 for every selected update")
    member.policy.require_weights(selection.weights.values())
    member.policy.require_mixed(session, selection.sites)
    view = hash_selection(session.sid, sharing.challenge, selection)
    scheme, weights = build_scheme(session, state.survivors), selection.weights
    groups = [{site: weights[site] for site in group} for group in assign_selected_groups(session, selection)]
    if is_out_of_band(session):
        summed = write_sums(state, shares, groups, member)
    else:
        summed = Secret(b"".join(to_bytes(compute_sum_share(scheme, shares, group)) for group in groups))
    after = replace(state, stage=Stage.ACKED, view=view, sharing=SharingState(selected=selection.sites, summed=summed))
    # Far fewer responses than the quorum reconstruct the sum, so a site that has acknowledged joins no retry.
    before = state.earlier[:-1] if session.mode is Mode.SHARES else state.earlier
    after = replace(after, masked=None, earlier=(*before, Exposure(session.participants, 0)))
    return after, sign(member.key, Kind.ACK, session.sid, view).to_bytes()


def _handle_acks(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle AckList: reply with the shares of the selected sums and, in sketch mode, the unmasking shares."""
    session, sharing = state.descriptor, _get_sharing(state)
    require_agreement(state, read_signed_list(body, Kind.ACK, session.sid), state.view, state.survivors)
    unmask, summed = Unmask(select_revealed_shares(state, sharing.selected)), sharing.summed.reveal_bytes()
    if is_out_of_band(session):
        groups = assign_selected_groups(session, Selection(dict.fromkeys(sharing.selected, 1)))
        answer = SumDigest(unmask, reveal_sums(state, sharing.summed, len(groups), member)).to_bytes()
    else:
        answer = SumShares(unmask, from_bytes(summed, len(summed) // ELEMENT_BYTES)).to_bytes()
    after = replace(state, stage=Stage.REVEALED, held=(), survivors=sharing.selected, sharing=None)
    return after, sign(member.key, Kind.SUM, session.sid, answer).to_bytes()


def _get_sharing(state: SiteState) -> SharingState:
    assert state.sharing is not None  # noqa: S101  (in every stage from masking to the sum)
    return state.sharing


SKETCH_HANDLERS: Handlers = {
    Kind.SURVIVORS: (Stage.MASKED, _handle_survivors),
    Kind.DEALS: (Stage.DEALT, _handle_deals),
    Kind.BOXES: (Stage.AGREED, _handle_shares),
    Kind.SELECT: (Stage.ANSWERED, _handle_selection),
    Kind.ACK_LIST: (Stage.ACKED, _handle_acks),
}
STRICT_SKETCH_HANDLERS: Handlers = SKETCH_HANDLERS | {
    Kind.PROOFS: (Stage.AGREED, _handle_proofs),
    Kind.BOXES: (Stage.CONFIRMED, _handle_shares),
}
SHARES_HANDLERS: Handlers = STRICT_SKETCH_HANDLERS | {Kind.KEY_LIST: (Stage.KEYS_SENT, _handle_key_list)}


def get_sharing_handlers(session: SessionDescriptor, setup: Handlers) -> Handlers:
    """Return the handlers of ``sketch`` or ``shares``. ``setup`` has those that share the masking secrets."""
    if session.mode is Mode.SHARES:
        return SHARES_HANDLERS
    return setup | (STRICT_SKETCH_HANDLERS if session.strict else SKETCH_HANDLERS)
