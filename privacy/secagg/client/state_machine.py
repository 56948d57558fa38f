"""Client state machine of secure aggregation: maps a state and a server message to a new state and a reply.

The caller must store the state before sending the reply. A restarted site then repeats its reply byte for byte, and
never gives two different replies in one phase. Aborting ends the session and erases its secrets.
A dealer Shamir-shares its self-mask seed and mask key among holders. ``seal_key`` encrypts these (``sealed``) shares.
"""

from __future__ import annotations

from dataclasses import replace

from ....errors import SecureSumFailed
from ...secrets import Secret
from ..abort import AbortCode, Rejection, abort, to_rejection
from ..crypto.keys import agree, decrypt, derive, encrypt, load_private_key
from ..crypto.shamir import SHARE_BYTES, is_share, share
from ..crypto.signing import Kind, sign
from ..protocol.checks import require_enough, session_graph
from ..protocol.messages import (
    Complaint,
    Deliver,
    EncryptedPair,
    Keys,
    Shares,
    Unmask,
    max_message_bytes,
    read_signed_list,
    require_sorted,
    unframe,
)
from .consistency import (
    accept_key_list,
    accept_survivors,
    require_agreement,
    require_single_unmasking,
    select_revealed_shares,
)
from .member import Member
from .ranges import RANGE_HANDLERS
from .state import Handlers, HeldShares, SiteState, Stage, Step, record_reply


def receive(state: SiteState, message: bytes, member: Member) -> Step:
    """Handle a server message in a session that this site has joined."""
    if cached := state.find_reply(message):
        return Step(state, cached.reply or None)
    try:
        kind, body = _parse_frame(state, message)
    except SecureSumFailed as error:
        return Step(state, refusal=to_rejection(error))
    if state.stage is Stage.REVEALED:
        return Step(
            state,
            refusal=Rejection(
                AbortCode.ALREADY_REVEALED, "this site has already revealed its shares for unmasking this round"
            ),
        )
    if state.stage is Stage.ENDED:
        return Step(state, refusal=state.refusal)
    if not state.answers:
        reason = "the round is over, so no further secure aggregation message is expected"
        return Step(state, refusal=Rejection(AbortCode.BAD_MESSAGE, reason))
    try:
        expected, handler = _HANDLERS.get(kind, (None, None))
        if handler is None or state.stage is not expected:
            raise abort(
                AbortCode.BAD_MESSAGE,
                f"unexpected secure aggregation message {kind.label!r} in stage {state.stage.name.lower()}",
            )
        after, reply = handler(state, body, member)
    except SecureSumFailed as error:
        refusal = to_rejection(error)
        return Step(state.to_aborted(refusal), refusal=refusal)
    return record_reply(after, message, reply)


def _parse_frame(state: SiteState, message: bytes) -> tuple[Kind, bytes]:
    limit = max_message_bytes(state.descriptor.num_sites)
    if len(message) > limit:
        raise abort(
            AbortCode.BAD_MESSAGE, f"the secure aggregation message has {len(message)} bytes, expected at most {limit}"
        )
    kind, sid, body = unframe(message)
    if sid != state.descriptor.sid:
        raise abort(
            AbortCode.BAD_MESSAGE, f"the secure aggregation message belongs to another session, {sid.hex()[:12]}"
        )
    return kind, body


def _handle_key_list(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle KeyList (ShareKeys): validate all keys, and encrypt Shamir shares of both secrets for each holder."""
    session, sid = state.descriptor, state.descriptor.sid
    state = replace(accept_key_list(state, body), stage=Stage.SHARES_SENT)
    holders = session_graph(session, state.keys).holders(state.site)
    require_enough(len(holders), state.threshold, "sites would hold shares of this site's masking secrets")
    require_single_unmasking(state, state.members, state.threshold)
    bodies = {message.sender: Keys.from_bytes(message.body) for message in state.keys}
    seed_shares = share(state.seed, state.threshold, len(holders))
    mask_shares = share(state.mask_key, state.threshold, len(holders))
    seal_key, mask_key = load_private_key(state.seal_key), load_private_key(state.mask_key)
    pairs = []
    for holder, seed_share, mask_share in zip(holders, seed_shares, mask_shares, strict=True):
        if holder == state.site:
            state = replace(state, held=(HeldShares(holder, seed_share, mask_share),))
            continue
        try:
            agree(mask_key, bodies[holder].mask_key)  # reject a low-order key before any share is sent
            key = derive(sid, agree(seal_key, bodies[holder].seal_key), "seal/shares", state.site, holder)
        except SecureSumFailed as error:
            raise abort(AbortCode.BAD_KEY, str(error), [holder]) from None
        plain = seed_share.reveal_bytes() + mask_share.reveal_bytes()
        kind = Kind.SHARES.label
        pairs.append(EncryptedPair(holder, encrypt(key, plain, sid=sid, kind=kind, sender=state.site, receiver=holder)))
    return state, sign(member.key, Kind.SHARES, sid, Shares(tuple(pairs)).to_bytes()).to_bytes()


def _handle_delivery(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle Deliver: store the shares. Reply only to complain about undecryptable or invalid ones."""
    session, sid = state.descriptor, state.descriptor.sid
    delivered = Deliver.from_bytes(body)
    require_sorted(delivered.dealers, "the list of sites that sent secret shares")
    require_enough(len(delivered.dealers), session.min_sites, "sites have sent secret shares")
    graph, dealers = session_graph(session, state.keys), set(delivered.dealers)
    neighbours = [site for site in graph.neighbours(state.site) if site in dealers]
    if state.site not in dealers or not dealers <= set(state.members):
        raise abort(
            AbortCode.BAD_LIST,
            "the server's list of sites that sent secret shares omits this site, or includes one that sent no keys",
        )
    require_enough(len(neighbours) + 1, state.threshold, "remaining sites hold shares of this site's masking secrets")
    if [item.other for item in delivered.sealed] != neighbours:
        raise abort(
            AbortCode.BAD_LIST,
            "the server forwarded the wrong secret shares: expected one from each site that shares a pairwise mask "
            "with this site, sorted by site id",
        )
    bodies = {message.sender: Keys.from_bytes(message.body) for message in state.keys}
    held, bad, seal_key = list(state.held), [], load_private_key(state.seal_key)
    for item in delivered.sealed:
        key = derive(sid, agree(seal_key, bodies[item.other].seal_key), "seal/shares", item.other, state.site)
        kind = Kind.SHARES.label
        decrypted = decrypt(key, item.ciphertext, sid=sid, kind=kind, sender=item.other, receiver=state.site)
        plain = b"" if decrypted is None else decrypted.reveal_bytes()
        halves = Secret(plain[:SHARE_BYTES]), Secret(plain[SHARE_BYTES:])
        if not plain or not all(map(is_share, halves)):  # revealing an invalid share would get this site blamed
            bad.append(item.other)
            continue
        held.append(HeldShares(item.other, *halves))
    held.sort(key=lambda item: item.owner)
    after = replace(state, stage=Stage.DELIVERED, dealers=delivered.dealers, held=tuple(held))
    if not bad:
        return after, b""
    return after, sign(member.key, Kind.COMPLAINT, sid, Complaint(tuple(bad)).to_bytes()).to_bytes()


def _handle_survivors(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle Survivors (ConsistencyCheck): commit to this view, erase the site's own secrets and reply with Ack."""
    agreed = accept_survivors(state, body)
    member.policy.require_mixed(state.descriptor, agreed.survivors)
    after = replace(agreed.without_secrets(), stage=Stage.ACKED)
    return after, sign(member.key, Kind.ACK, state.descriptor.sid, agreed.view).to_bytes()


def _handle_acks(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Handle AckList (Unmasking): reveal one share per dealer, as determined by the acknowledged survivors."""
    sid = state.descriptor.sid
    require_agreement(state, read_signed_list(body, Kind.ACK, sid), state.view, state.survivors)
    unmask = Unmask(select_revealed_shares(state, state.survivors))
    after = replace(state, stage=Stage.REVEALED, held=())
    return after, sign(member.key, Kind.UNMASK, sid, unmask.to_bytes()).to_bytes()


_HANDLERS: Handlers = {
    Kind.KEY_LIST: (Stage.KEYS_SENT, _handle_key_list),
    Kind.DELIVER: (Stage.SHARES_SENT, _handle_delivery),
    **RANGE_HANDLERS,
    Kind.SURVIVORS: (Stage.MASKED, _handle_survivors),
    Kind.ACK_LIST: (Stage.ACKED, _handle_acks),
}
