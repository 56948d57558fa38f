"""Reasons for aborting a secure aggregation session or rejecting one of its messages."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from ...errors import Objection, SecureSumFailed


class AbortCode(StrEnum):
    """Stable abort codes, used on the wire, in logs and in the docs."""

    POLICY = "policy"  # the session violates the site's policy, names another model or reuses a model
    BAD_MESSAGE = "bad-message"  # malformed, too long, out of order or from another session
    LATE = "late"  # the phase has closed, or the sender counts as dropped out
    BAD_LIST = "bad-list"  # a list of sites or messages is inconsistent
    BAD_KEY = "bad-key"  # a public key has low order or is duplicated
    BAD_SIGNATURE = "bad-signature"  # of a message or the roster
    NOT_IN_ROSTER = "not-in-roster"
    TOO_FEW = "too-few"  # too few sites, shares or acknowledgements
    BAD_SHARE = "bad-share"  # a revealed share was not requested or is not a field element
    BAD_DEALER = "bad-dealer"  # a site distributed invalid secret shares
    SELECTION_TOO_SMALL = "selection-too-small"  # the sum would not hide each update well enough
    ALREADY_REVEALED = "already-revealed"  # the site has revealed its shares in another attempt at this round


@dataclass(frozen=True, slots=True)
class Rejection:
    """A rejected message or an aborted session, as a return value.

    Attributes:
        reason: a human-readable explanation. It never contains a secret.
        blamed: the sites whose messages were at fault. Empty if the server's message was.
        objections: the causes of a refusal by the site's policy. They are not stored.
    """

    code: AbortCode
    reason: str
    blamed: tuple[bytes, ...] = ()
    objections: tuple[Objection, ...] = field(default=(), compare=False)


def abort(code: AbortCode, reason: str, blamed: Iterable[bytes] = ()) -> SecureSumFailed:
    """Build the exception that aborts a session or rejects a message."""
    return SecureSumFailed(reason, reason=code.value, blamed=tuple(blamed))


def to_rejection(error: SecureSumFailed) -> Rejection:
    """Convert an exception built by ``abort`` to a value."""
    return Rejection(AbortCode(error.reason), str(error), error.blamed, error.objections)


def raise_objections(objections: Iterable[Objection]) -> None:
    """Raise SecureSumFailed("policy") with the first objection as its message, if there is any."""
    if found := list(objections):
        raise SecureSumFailed(str(found[0]), reason=AbortCode.POLICY.value, objections=found)


def require_all(*conditions: tuple[bool, str]) -> None:
    """Raise SecureSumFailed("policy") with the reason of the first condition that does not hold."""
    for holds, reason in conditions:
        if not holds:
            raise abort(AbortCode.POLICY, reason)
