"""Secure aggregation checks for client and server: signed message lists, site counts and the transcript hash."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

from ..abort import AbortCode, abort
from ..crypto.keys import PROTOCOL
from ..crypto.signing import SignedMessage, verify
from ..parameters.descriptor import SessionDescriptor
from ..parameters.graph import MaskingGraph, build_graph
from .messages import Keys, encode_signed_list


def require_signed(messages: Sequence[SignedMessage], public_keys: Mapping[bytes, bytes]) -> None:
    """Check that every message comes from a participant and has a valid signature.

    Raises:
        SecureSumFailed: "not-in-roster" or "bad-signature".
    """
    for message in messages:
        if message.sender not in public_keys:
            reason = f"site {message.sender.hex()} is not among the participants of this secure aggregation"
            raise abort(AbortCode.NOT_IN_ROSTER, reason, [message.sender])
        verify(message, public_keys[message.sender])


def require_distinct_keys(messages: Sequence[SignedMessage]) -> None:
    """Check that no X25519 key appears twice.

    Raises:
        SecureSumFailed: "bad-key", blaming every site that sent the duplicate.
    """
    owners: dict[bytes, list[bytes]] = {}
    for message in messages:
        keys = Keys.from_bytes(message.body)
        for key in (keys.seal_key, keys.mask_key):
            owners.setdefault(key, []).append(message.sender)
    for sites in owners.values():
        if len(sites) > 1:
            raise abort(
                AbortCode.BAD_KEY,
                "a public key appears twice in the list of secure aggregation keys",
                sorted(set(sites)),
            )


def require_enough(count: int, needed: int, what: str) -> None:
    """Raise SecureSumFailed("too-few") for fewer than ``needed``."""
    if count < needed:
        raise abort(AbortCode.TOO_FEW, f"{count} {what}, expected at least {needed}")


def session_graph(session: SessionDescriptor, keys: Sequence[SignedMessage]) -> MaskingGraph:
    """Build the session's masking graph from the key list."""
    sites = [message.sender for message in keys]
    return build_graph(sites, session.sid, [message.body for message in keys], session.degree)


def view_digest(
    sid: bytes, keys: Sequence[SignedMessage], dealers: Sequence[bytes], masked: Sequence[SignedMessage]
) -> bytes:
    """Hash the transcript ("view") that sites sign: public keys, senders of shares (dealers) and masked updates.

    All sites that reveal shares thus agree on all three lists, not only on the survivors.
    """
    parts = (encode_signed_list(keys), b"".join(dealers), encode_signed_list(masked))
    return hashlib.sha256(PROTOCOL + b"ack" + sid + b"".join(hashlib.sha256(part).digest() for part in parts)).digest()
