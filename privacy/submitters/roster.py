"""The list of submitters, signed with the roster key.

It is a separate document, because the format of a signed roster has no room for further fields. Every change of the
list comes with a new roster version.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...errors import ProtocolError, SecureSumFailed
from ..pki.identity import is_name
from ..secagg.crypto.encoding import DIGEST_BYTES, Reader, encode_list, encode_text, encode_uint
from ..secagg.crypto.signing import SIGNATURE_BYTES, is_valid_signature

MAX_SUBMITTER_ROSTER_BYTES: Final = 96 << 10  # at least 900 submitters
_LABEL: Final = b"foedus/submitters/v1/roster\0"
# The entry that encodes ``has_members``. Signed lists store it as a submitter for whom nobody has a key.
_HAS_MEMBERS: Final = ("foedus.roster-names-its-members", "0" * 64)


@dataclass(frozen=True, slots=True)
class SubmitterRoster:
    """The operators whose signatures count while one roster is in force.

    Attributes:
        version: Version of that roster.
        keys: The hex SHA-256 of each submitter's public key (DER), by name.
        signature: The roster key's, over "foedus/submitters/v1/roster" ‖ 0 ‖ SHA-256(fields).
        has_members: That roster was signed with a list of members. A submitter needs the present list to create a
            run's key, so it notices if the server withholds the other one.
    """

    federation: str
    version: int
    keys: Mapping[str, str]
    signature: bytes = field(default=b"", repr=False)
    has_members: bool = False

    def _fields(self) -> bytes:
        keys = dict(self.keys)
        if self.has_members:
            keys.update([_HAS_MEMBERS])
        entries = encode_list(encode_text(name) + bytes.fromhex(key) for name, key in sorted(keys.items()))
        return encode_text(self.federation) + encode_uint(self.version, 8) + entries

    def _signed_bytes(self) -> bytes:
        return _LABEL + hashlib.sha256(self._fields()).digest()

    def to_bytes(self) -> bytes:
        """Encode as federation ‖ version (8) ‖ count (4) ‖ (name ‖ key digest)* ‖ signature (64)."""
        return self._fields() + self.signature

    @staticmethod
    def from_bytes(data: bytes) -> SubmitterRoster:
        """Decode a list without verifying it, or raise ``ProtocolError``."""
        if len(data) > MAX_SUBMITTER_ROSTER_BYTES:
            raise ProtocolError(f"a list of submitters has {len(data)} bytes, at most {MAX_SUBMITTER_ROSTER_BYTES} fit")
        try:
            reader = Reader(data, "a list of submitters")
            federation, version = reader.text(), reader.number(8)
            keys = {reader.text(): reader.take(DIGEST_BYTES).hex() for _ in range(reader.count(DIGEST_BYTES))}
            signature = reader.take(SIGNATURE_BYTES)
            reader.end()
        except SecureSumFailed as error:
            raise ProtocolError(f"invalid list of submitters: {error}") from None
        if not all(map(is_name, keys)):
            raise ProtocolError("the list of submitters has an invalid name")
        submitters = dict(entry for entry in keys.items() if entry != _HAS_MEMBERS)
        return SubmitterRoster(federation, version, submitters, signature, _HAS_MEMBERS in keys.items())

    def is_signed_by(self, roster_key: bytes, federation: str) -> bool:
        """Return whether the public roster key signed the list for this federation."""
        return self.federation == federation and is_valid_signature(roster_key, self.signature, self._signed_bytes())


def create_submitter_roster(
    key: Ed25519PrivateKey, federation: str, version: int, keys: Mapping[str, str], *, has_members: bool = False
) -> SubmitterRoster:
    """Sign a list of submitters with the roster key."""
    unsigned = SubmitterRoster(federation, version, dict(keys), has_members=has_members)
    return replace(unsigned, signature=key.sign(unsigned._signed_bytes()))
