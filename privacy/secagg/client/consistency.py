"""Secure aggregation consistency checks: a site helps to unmask only if a quorum received the same messages.

A "view" is the hash of those messages. A dealer sends Shamir shares to holders. c sites may collude with the server.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from ..abort import AbortCode, abort
from ..crypto.signing import Kind, SignedMessage
from ..protocol.checks import require_distinct_keys, require_enough, require_signed, view_digest
from ..protocol.messages import RevealedShare, SecretKind, read_signed_list
from .state import SiteState


def accept_key_list(state: SiteState, body: bytes) -> SiteState:
    """Validate the list of all sites' public keys and add it to the state.

    Raises:
        SecureSumFailed: the list is invalid or too short, omits this site's keys, or has a duplicate key.
    """
    session, sid = state.descriptor, state.descriptor.sid
    keys = read_signed_list(body, Kind.KEYS, sid)
    require_signed(keys, state.keys_by_site)
    own = next((answer.reply for answer in state.answers if answer.reply[:1] == bytes([Kind.KEYS])), None)
    if own not in {message.to_bytes() for message in keys if message.sender == state.site}:
        raise abort(
            AbortCode.BAD_LIST,
            "the server's list of secure aggregation keys does not contain the keys that this site sent",
        )
    require_enough(len(keys), session.min_sites, "sites have sent keys for secure aggregation")
    require_distinct_keys(keys)
    return replace(state, keys=keys)


def require_single_unmasking(state: SiteState, members: Collection[bytes], threshold: int) -> None:
    """Check that at most one attempt containing this site's update can be unmasked, even by different holders.

    Unmasking an attempt with threshold t needs t - c honest sites, and an honest site helps to unmask only one attempt
    per round. If t + t' > |union of both attempts' members| + c, too few remain for the second attempt.

    Raises:
        SecureSumFailed: "policy".
    """
    for exposure in state.exposures:  # attempts in which this site sent its update
        if not exposure.threshold:
            reason = (
                "cannot retry secure aggregation: the server may still reconstruct the sum that this site approved "
                "in an earlier attempt, and comparing two sums could reveal an update"
            )
            raise abort(AbortCode.POLICY, reason)
        union_size = len(set(exposure.members) | set(members))
        if exposure.threshold + threshold <= union_size + state.descriptor.colluders:
            raise abort(
                AbortCode.POLICY,
                "cannot retry secure aggregation: so many sites have left since the last attempt that both attempts "
                "could be unmasked, which could reveal an update",
            )


def accept_survivors(state: SiteState, body: bytes) -> SiteState:
    """Validate the list of survivors (sites whose masked update arrived), and add it and the view to the state.

    Raises:
        SecureSumFailed: the list is invalid or too short, or omits the masked update that this site sent.
    """
    session, sid = state.descriptor, state.descriptor.sid
    masked = read_signed_list(body, Kind.MASKED, sid)
    survivors = tuple(message.sender for message in masked)
    if state.site not in survivors:
        raise abort(
            AbortCode.LATE,
            "secure aggregation continues without this site: the server did not include its masked update",
        )
    require_enough(len(survivors), session.needed_survivors, "masked updates are in the sum")
    if not set(survivors) <= set(state.dealers):
        raise abort(
            AbortCode.BAD_LIST, "the server's list of masked updates includes a site that sent no secret shares"
        )
    require_signed(masked, state.keys_by_site)
    if state.masked not in masked:
        raise abort(
            AbortCode.BAD_LIST, "the server's list of masked updates does not contain the one that this site sent"
        )
    return replace(state, survivors=survivors, view=view_digest(sid, state.keys, state.dealers, masked))


def require_agreement(
    state: SiteState, messages: Sequence[SignedMessage], digest: bytes, among: Collection[bytes]
) -> None:
    """Check that a quorum of ``among`` signed this digest, so that no other digest can reach a quorum.

    Raises:
        SecureSumFailed: "bad-list", "bad-signature" or "too-few".
    """
    require_signed(messages, state.keys_by_site)
    wrong = []
    for message in messages:
        if message.body != digest:
            wrong.append(message.sender)
            continue
        if message.sender not in among:
            wrong.append(message.sender)
    if wrong:
        raise abort(
            AbortCode.BAD_LIST,
            "other sites confirmed different secure aggregation participants or messages than this site received",
            wrong,
        )
    require_enough(
        len(messages),
        state.descriptor.needed_acks,
        "sites have confirmed the same secure aggregation participants and messages",
    )


def select_revealed_shares(state: SiteState, summed: Collection[bytes]) -> tuple[RevealedShare, ...]:
    """Select one share per dealer: of its self-mask seed if its update is summed, otherwise of its mask key."""
    return tuple(
        RevealedShare(item.owner, SecretKind.SEED, item.seed_share)
        if item.owner in summed
        else RevealedShare(item.owner, SecretKind.MASK_KEY, item.mask_share)
        for item in state.held
    )
