"""An operator's copy of the roster's public key, and of the newest verified member list to detect rollbacks."""

from __future__ import annotations

from ...core.files import storage_errors, write
from ...core.inputs import read_text
from ...errors import ConfigError, ProtocolError
from ...privacy.pki.signing_keys import parse_public_key
from ...privacy.submitters.members import MAX_MEMBER_ROSTER_BYTES, MemberRoster
from .credentials import OperatorHome


def read_pinned_roster_key(home: OperatorHome) -> bytes:
    """Return the public key from ``foedus roster pin``, or empty bytes. Raise ConfigError if it is malformed."""
    if not home.pinned_roster_key.exists():
        return b""
    return parse_public_key(read_text(home.pinned_roster_key).strip(), str(home.pinned_roster_key))


def pin_roster_key(home: OperatorHome, public_key: bytes) -> None:
    """Store the federation's public roster key in the operator's folder, or raise StoreError."""
    write(home.pinned_roster_key, f"{public_key.hex()}\n")


def read_known_members(home: OperatorHome, roster_key: bytes, federation: str) -> MemberRoster | None:
    """Return the copy. Return None if there is none, or if it was signed with a roster key that has been replaced.

    Raises:
        ConfigError: The file is damaged.
        StoreError: It cannot be read.
    """
    path = home.known_members
    if not path.exists():
        return None
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        data = file.read(MAX_MEMBER_ROSTER_BYTES + 1)
    try:
        known = MemberRoster.from_bytes(data)
    except ProtocolError as error:
        raise ConfigError(f"{path}: {error}", hint="delete the file, and review 'foedus roster show'") from None
    if not known.is_signed_by(roster_key, federation):
        return None
    return known


def remember_members(home: OperatorHome, members: MemberRoster, roster_key: bytes) -> None:
    """Keep a verified list, unless the copy is newer. Raises like ``read_known_members``."""
    known = read_known_members(home, roster_key, members.federation)
    if known is None or (known.version <= members.version and known != members):
        write(home.known_members, members.to_bytes())
