"""The operator-signed list of committee candidates.

The list is a separate document that is bound to one roster. Every change of the list comes with a new roster version,
so a site that refuses old rosters also refuses old lists.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...errors import AccessDenied, ConfigError, ProtocolError, SecureSumFailed
from ..peers.records import SERVER_NAME, PeerRecord
from ..pki.identity import is_name
from ..secagg.crypto.encoding import DIGEST_BYTES, Reader, encode_list, encode_text, encode_uint
from ..secagg.crypto.keys import KEY_BYTES
from ..secagg.crypto.roster import Roster
from ..secagg.crypto.signing import SIGNATURE_BYTES, is_valid_signature, site_id

NUM_MEMBERS: Final = 4
MAX_CANDIDATES: Final = 6  # any two committees of four out of six share two members, so at least one honest member
MAX_COMMITTEE_ROSTER_BYTES: Final = 2048
_LABEL: Final = b"foedus/committee/v1/roster\0"


class Selection(IntEnum):
    """How the candidates were selected. Only the next ``roster sign`` uses it."""

    AUTOMATIC = 0  # proposed, with the server if there are exactly three sites
    SITES_ONLY = 1  # proposed, without the server
    WITH_SERVER = 2  # proposed, with the server at the operator's request
    FIXED = 3  # named by the operator; nobody is added


@dataclass(frozen=True, slots=True)
class Candidate:
    """A site, a host without data or the server (``SERVER_NAME``), with its Ed25519 public key."""

    name: str
    signing_key: bytes

    @property
    def is_server(self) -> bool:
        """Whether this candidate is the server."""
        return self.name == SERVER_NAME

    @property
    def id(self) -> bytes:
        """Key id, as on the roster."""
        return site_id(self.signing_key)


@dataclass(frozen=True, slots=True)
class CommitteeRoster:
    """The parties that may serve on the committee while one roster is in force.

    Attributes:
        roster_version: Version of the roster to which the list is bound.
        roster_digest: ``Roster.digest`` of that roster.
        candidates: The four members followed by up to two substitutes. Empty if there is no committee.
        signature: The operator's, over "foedus/committee/v1/roster" ‖ 0 ‖ SHA-256(fields).

    Raises:
        ConfigError: The number of candidates, a name or a key is invalid, or a name or key occurs twice.
    """

    federation: str
    roster_version: int
    roster_digest: bytes
    candidates: tuple[Candidate, ...]
    selection: Selection = Selection.FIXED
    signature: bytes = field(default=b"", repr=False)

    def __post_init__(self) -> None:
        count = len(self.candidates)
        if count and not NUM_MEMBERS <= count <= MAX_CANDIDATES:
            raise ConfigError(f"a committee needs {NUM_MEMBERS} to {MAX_CANDIDATES} candidates, got {count}")
        for candidate in self.candidates:
            if not (candidate.is_server or is_name(candidate.name)) or len(candidate.signing_key) != KEY_BYTES:
                raise ConfigError(f"the committee candidate {candidate.name!r:.80} has an invalid name or key")
        if len(set(self.names)) < count or len({candidate.signing_key for candidate in self.candidates}) < count:
            raise ConfigError("a committee must list each name and each key once")

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the candidates, in order."""
        return tuple(candidate.name for candidate in self.candidates)

    @property
    def digest(self) -> bytes:
        """SHA-256 of the encoded list, including the signature."""
        return hashlib.sha256(self.to_bytes()).digest()

    def index_of(self, record: PeerRecord) -> int | None:
        """Return the index of the candidate with the record's name and signing key, or None. Checks no signature."""
        candidate = Candidate(record.site, record.signing_key)
        return self.candidates.index(candidate) if candidate in self.candidates else None

    def _fields(self) -> bytes:
        binding = encode_text(self.federation) + encode_uint(self.roster_version, 8) + self.roster_digest
        candidates = encode_list(encode_text(candidate.name) + candidate.signing_key for candidate in self.candidates)
        return binding + encode_uint(self.selection, 1) + candidates

    def _signed_bytes(self) -> bytes:
        return _LABEL + hashlib.sha256(self._fields()).digest()

    def to_bytes(self) -> bytes:
        """Encode as federation ‖ version (8) ‖ digest (32) ‖ selection (1) ‖ count (4) ‖ (name ‖ key)* ‖ signature."""
        return self._fields() + self.signature

    @staticmethod
    def from_bytes(data: bytes) -> CommitteeRoster:
        """Decode a list without verifying it, or raise ``ProtocolError``."""
        if len(data) > MAX_COMMITTEE_ROSTER_BYTES:
            raise ProtocolError(f"a committee roster has {len(data)} bytes, at most {MAX_COMMITTEE_ROSTER_BYTES} fit")
        try:
            reader = Reader(data, "a committee roster")
            federation, version, digest = reader.text(), reader.number(8), reader.take(DIGEST_BYTES)
            selection = Selection(reader.number(1))
            candidates = tuple(Candidate(reader.text(), reader.take(KEY_BYTES)) for _ in range(reader.count(KEY_BYTES)))
            signature = reader.take(SIGNATURE_BYTES)
            reader.end()
            return CommitteeRoster(federation, version, digest, candidates, selection, signature)
        except (SecureSumFailed, ConfigError, ValueError) as error:
            raise ProtocolError(f"invalid committee roster: {error}") from None

    def is_signed_by(self, operator_key: bytes) -> bool:
        """Return whether the signature is valid under the operator's public key."""
        return is_valid_signature(operator_key, self.signature, self._signed_bytes())

    def require_bound_to(self, roster: Roster) -> None:
        """Check that the list belongs to ``roster``, which lists every candidate except the server.

        Raises:
            AccessDenied: It does not.
        """
        binding = (self.federation, self.roster_version, self.roster_digest)
        if binding != (roster.federation, roster.version, roster.digest):
            raise AccessDenied(
                f"the committee was signed for another roster (version {self.roster_version}) "
                f"than the one presented (version {roster.version})"
            )
        for candidate in self.candidates:
            if candidate.is_server and candidate.signing_key in roster.public_keys:
                raise AccessDenied("the committee lists the server with the key of a site")
            if not candidate.is_server and candidate.signing_key not in roster.public_keys:
                raise AccessDenied(f"the committee candidate {candidate.name} is not on roster {roster.version}")

    def verify(self, operator_key: bytes, roster: Roster) -> None:
        """Check the signature and the binding. The caller verifies ``roster`` itself, with ``Roster.verify``.

        Raises:
            AccessDenied: Either is invalid.
        """
        if not self.is_signed_by(operator_key):
            raise AccessDenied("the committee is not signed by the roster key pinned at enrolment")
        self.require_bound_to(roster)


def create_committee_roster(
    operator: Ed25519PrivateKey, roster: Roster, candidates: Iterable[Candidate], selection: Selection = Selection.FIXED
) -> CommitteeRoster:
    """Bind the candidates to a signed roster and sign them with the operator's key."""
    unsigned = CommitteeRoster(roster.federation, roster.version, roster.digest, tuple(candidates), selection)
    return replace(unsigned, signature=operator.sign(unsigned._signed_bytes()))
