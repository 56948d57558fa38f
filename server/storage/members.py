"""Record types for federation members."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from ...privacy.pki.identity import Role

if TYPE_CHECKING:  # the commands that import this module need no SQLAlchemy
    from .database import Row

LOCAL_ORIGIN = "this machine"  # origin of a member whose key was made on the server


class MemberState(StrEnum):
    """Enrolment state of a member."""

    INVITED = "invited"
    PENDING = "pending"
    ACTIVE = "active"
    SUSPENDED = "suspended"
    REVOKED = "revoked"


class OperatorRole(StrEnum):
    """Role of an operator. It is kept in the registry, not in the certificate, so that a change applies at once."""

    ADMINISTRATOR = "administrator"
    RESEARCHER = "researcher"
    VIEWER = "viewer"


class Renewal(StrEnum):
    """Renewal status of an expired certificate. It does not affect the member's state."""

    NONE = ""
    EXPIRED = "expired"  # not requested yet
    REQUESTED = "requested"
    APPROVED = "approved"


@dataclass(frozen=True, slots=True)
class Member:
    """A site or an operator.

    ``key_sha256`` is the fingerprint that people compare out of band. ``signing_key`` is the 32-byte Ed25519 public key
    that a site uses in secure aggregation and gossip, or empty. ``operator_role`` is empty for a site.
    """

    name: str
    role: Role
    state: MemberState
    request_pem: str  # certificate signing request
    key_sha256: str
    origin: str  # network address from which the member joined
    certificate_expires: float | None
    last_seen: float | None
    signing_key: bytes = b""
    operator_role: str = ""


def member_from(row: Row) -> Member:
    """Convert a row of the ``members`` table."""
    return Member(
        name=row["name"],
        role=row["role"],
        state=MemberState(row["state"]),
        request_pem=row["request_pem"],
        key_sha256=row["key_sha256"],
        origin=row["origin"],
        certificate_expires=row["certificate_expires"],
        last_seen=row["last_seen"],
        signing_key=row["signing_key"] or b"",
        operator_role=row["operator_role"],
    )
