"""The names and roles of a roster's keys, signed with the roster key.

It is a separate document, because the format of a signed roster has no room for further fields. Submitters use it to
decide who receives a homomorphic run's key, so that the server cannot present one member's key as another's.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...errors import ProtocolError, SecureSumFailed
from ..pki.identity import is_name
from ..secagg.crypto.encoding import DIGEST_BYTES, Reader, encode_list, encode_text, encode_uint
from ..secagg.crypto.keys import KEY_BYTES
from ..secagg.crypto.roster import Roster
from ..secagg.crypto.signing import SIGNATURE_BYTES, is_valid_signature

MAX_MEMBER_ROSTER_BYTES: Final = 2 << 20  # the largest roster, with names of the greatest length
_LABEL: Final = b"foedus/members/v1/roster\0"


class Role(StrEnum):
    """A member's role. Only a ``SITE`` has data; a ``HOST`` only serves on the committee."""

    SITE = "site"
    HOST = "host"
    SPLIT_WORKER = "split-worker"


@dataclass(frozen=True, slots=True)
class RosterMember:
    """A member's name, Ed25519 public key and role."""

    name: str
    signing_key: bytes
    role: Role


@dataclass(frozen=True, slots=True)
class MemberRoster:
    """The owner of each key of one roster.

    Attributes:
        version: Version of that roster.
        roster_digest: ``Roster.digest`` of that roster.
        members: One entry for each of its keys, sorted by name.
        signature: The roster key's, over "foedus/members/v1/roster" ‖ 0 ‖ SHA-256(fields).
    """

    federation: str
    version: int
    roster_digest: bytes
    members: tuple[RosterMember, ...]
    signature: bytes = field(default=b"", repr=False)

    @property
    def roles(self) -> dict[str, Role]:
        """The members' roles, by name."""
        return {member.name: member.role for member in self.members}

    def _fields(self) -> bytes:
        entries = (encode_text(one.name) + one.signing_key + encode_text(one.role) for one in self.members)
        return encode_text(self.federation) + encode_uint(self.version, 8) + self.roster_digest + encode_list(entries)

    def _signed_bytes(self) -> bytes:
        return _LABEL + hashlib.sha256(self._fields()).digest()

    def to_bytes(self) -> bytes:
        """Encode as federation ‖ version (8) ‖ digest (32) ‖ count (4) ‖ (name ‖ key ‖ role)* ‖ signature (64)."""
        return self._fields() + self.signature

    @staticmethod
    def from_bytes(data: bytes) -> MemberRoster:
        """Decode a list without verifying it, or raise ``ProtocolError``."""
        if len(data) > MAX_MEMBER_ROSTER_BYTES:
            raise ProtocolError(f"a list of members has {len(data)} bytes, at most {MAX_MEMBER_ROSTER_BYTES} fit")
        try:
            reader = Reader(data, "a list of members")
            federation, version, digest = reader.text(), reader.number(8), reader.take(DIGEST_BYTES)
            entries = [(reader.text(), reader.take(KEY_BYTES), reader.text()) for _ in range(reader.count(KEY_BYTES))]
            signature = reader.take(SIGNATURE_BYTES)
            reader.end()
        except SecureSumFailed as error:
            raise ProtocolError(f"invalid list of members: {error}") from None
        for name, _, role in entries:
            if not is_name(name) or role not in list(Role):
                raise ProtocolError(f"the list of members has an invalid name or role: {name!r:.70}, {role!r:.20}")
        members = tuple(RosterMember(name, key, Role(role)) for name, key, role in entries)
        if len({member.name for member in members}) < len(members):
            raise ProtocolError("the list of members has the same name twice")
        return MemberRoster(federation, version, digest, members, signature)

    def is_signed_by(self, roster_key: bytes, federation: str) -> bool:
        """Return whether the public roster key signed the list for this federation."""
        return self.federation == federation and is_valid_signature(roster_key, self.signature, self._signed_bytes())

    def describes(self, roster: Roster) -> bool:
        """Return whether the list belongs to ``roster`` and names each of its keys once. Checks no signature."""
        if (self.federation, self.version, self.roster_digest) != (roster.federation, roster.version, roster.digest):
            return False
        return sorted(member.signing_key for member in self.members) == sorted(roster.public_keys)


def create_member_roster(key: Ed25519PrivateKey, roster: Roster, members: Iterable[RosterMember]) -> MemberRoster:
    """Bind names and roles to a signed roster, and sign them with the roster key."""
    ordered = tuple(sorted(members, key=lambda member: member.name))
    unsigned = MemberRoster(roster.federation, roster.version, roster.digest, ordered)
    return replace(unsigned, signature=key.sign(unsigned._signed_bytes()))
