"""Evidence about a failed check, which narrows the suspects from three members to two.

A checked message has a sender, a verifier that sends its tag, and a receiver. After a failure, each of the three
publishes a fingerprint of its copy of the message. A fingerprint is an HMAC under a key that the fourth member lacks.
That member knows the message's pad, and could otherwise test guesses of the share that it does not hold.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ....errors import ProtocolError

FINGERPRINT_BYTES: Final = 16
MAX_CLAIMS: Final = 256

_ROUTE: Final = struct.Struct(">QBBBB")
_CLAIM_BYTES: Final = _ROUTE.size + FINGERPRINT_BYTES
MAX_EVIDENCE_BYTES: Final = 1 + (1 + MAX_CLAIMS) * _CLAIM_BYTES


class Route(NamedTuple):
    """Identifies a checked message: its step, its index in the step, and the positions of the members involved."""

    step: int
    part: int
    sender: int
    verifier: int
    receiver: int

    def to_bytes(self) -> bytes:
        """Encode the fields in order."""
        return _ROUTE.pack(*self)


@dataclass(frozen=True, slots=True)
class Dispute:
    """A receiver's complaint. If a message is malformed, the route names its sender as the verifier too.

    Attributes:
        fingerprint: Of the data that arrived.
    """

    route: Route
    fingerprint: bytes = bytes(FINGERPRINT_BYTES)

    @property
    def suspects(self) -> frozenset[int]:
        """Positions of which one cheated, as far as a third party can tell from the complaint alone."""
        return frozenset((self.route.sender, self.route.verifier, self.route.receiver))


@dataclass(frozen=True, slots=True)
class Evidence:
    """The complaint and fingerprints that one member publishes after a job.

    Attributes:
        claims: Fingerprints of the latest messages of which it was the sender or the verifier.
    """

    dispute: Dispute | None = None
    claims: Mapping[Route, bytes] = field(default_factory=dict, repr=False)

    def to_bytes(self) -> bytes:
        """Encode a flag, the dispute if there is one, and the claims."""
        dispute = self.dispute
        head = b"\1" + dispute.route.to_bytes() + dispute.fingerprint if dispute else b"\0"
        return head + b"".join(route.to_bytes() + fingerprint for route, fingerprint in self.claims.items())

    @staticmethod
    def from_bytes(data: bytes) -> Evidence:
        """Decode evidence, or raise ``ProtocolError``."""
        start = {b"\0": 1, b"\1": 1 + _CLAIM_BYTES}.get(data[:1])
        if start is None or not start <= len(data) <= MAX_EVIDENCE_BYTES or (len(data) - start) % _CLAIM_BYTES:
            raise ProtocolError(f"a member's evidence of {len(data)} bytes is malformed")
        dispute = Dispute(*_read_claim(data, 1)) if start > 1 else None
        return Evidence(dispute, dict(_read_claim(data, offset) for offset in range(start, len(data), _CLAIM_BYTES)))


def narrow(evidence: Mapping[int, Evidence]) -> list[frozenset[int]]:
    """Return one set of positions per dispute. If at most one member is corrupt, it is in every set.

    A set has at most two members if the dispute's sender and verifier both gave evidence.

    Args:
        evidence: By position. Leave out members that did not report.
    """
    return [_narrow_dispute(position, own.dispute, evidence) for position, own in evidence.items() if own.dispute]


def _narrow_dispute(accuser: int, dispute: Dispute, evidence: Mapping[int, Evidence]) -> frozenset[int]:
    route = dispute.route
    if route.receiver != accuser or accuser in (route.sender, route.verifier):
        return frozenset({accuser})
    if route.sender == route.verifier:
        return dispute.suspects
    suspects = dispute.suspects
    sent, verified = (evidence.get(member, Evidence()).claims.get(route) for member in (route.sender, route.verifier))
    if route.sender in evidence and sent != dispute.fingerprint:
        suspects &= {route.sender, accuser}
    # If the data that arrived is the verifier's own, then the tag was wrong or the complaint is false.
    if route.verifier in evidence and verified in (None, dispute.fingerprint):
        suspects &= {route.verifier, accuser}
    if sent and verified and sent != verified:
        suspects &= {route.sender, route.verifier}
    return suspects


def _read_claim(data: bytes, offset: int) -> tuple[Route, bytes]:
    route = Route(*_ROUTE.unpack_from(data, offset))
    if max(route.sender, route.verifier, route.receiver) > 3:
        raise ProtocolError("a member's evidence names a position above 3")
    return route, data[offset + _ROUTE.size : offset + _CLAIM_BYTES]
