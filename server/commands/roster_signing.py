"""What an operator signs: the keys that the server lists, beside the roster that is in force.

The server is not believed here: ids are worked out from the keys, names must be names, and the roster
in force counts only if this operator's key has signed it. That a key is the site's own, only people can
tell, who compare its id by telephone.

The operator's key that signs rosters. It belongs on the operator's machine and never on the server's.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...core.files import private_folder, write_private
from ...core.inputs import read_text
from ...errors import ConfigError, ProtocolError, SecureSumFailed
from ...privacy.pki.certificates import read_identity
from ...privacy.pki.identity import Identity
from ...privacy.pki.signing_keys import new_signing_key_pem, read_signing_key
from ...privacy.secagg.crypto.keys import KEY_BYTES
from ...privacy.secagg.crypto.roster import Roster, create_roster
from ...privacy.secagg.crypto.signing import site_id
from ...protos.v1 import operations_pb2, operations_pb2_grpc
from ..config import ServerHome
from ..credentials import OperatorHome
from ..storage.members import MemberState

Change = Literal["", "new", "gone"]
MAX_VERSION: Final = 1 << 62


@dataclass(frozen=True, slots=True)
class Claim:
    """What the server says of a site; it may have no key."""

    name: str
    public_key: bytes
    state: MemberState


@dataclass(frozen=True, slots=True)
class DraftEntry:
    """A key, the site that the server says has it, and how it stands to the roster in force."""

    name: str
    public_key: bytes
    change: Change

    @property
    def key_id(self) -> str:
        """What people compare by telephone."""
        return site_id(self.public_key).hex()


@dataclass(frozen=True, slots=True)
class Draft:
    """A roster before it is signed.

    Attributes:
        federation, version: as they will be signed.
        listed: every active site with a key, by name, and the keys that are in force and will be gone.
        without_key: the active sites that have none, and take no part in secure sums.
        in_force: whether the roster before it is signed by this operator's key.
    """

    federation: str
    version: int
    listed: tuple[DraftEntry, ...]
    without_key: tuple[str, ...]
    in_force: bool

    @property
    def public_keys(self) -> tuple[bytes, ...]:
        """The keys that will be signed."""
        return tuple(listed.public_key for listed in self.listed if listed.change != "gone")

    @property
    def changes(self) -> bool:
        """Whether there is anything to sign."""
        return not self.in_force or any(listed.change for listed in self.listed)


async def draft(stub: operations_pb2_grpc.OperationsStub, home: OperatorHome, operator_key: bytes) -> Draft:
    """The next roster, from what the server lists now; the federation is that of the operator's certificate.

    Raises:
        ProtocolError: the server's list cannot be signed.
    """
    federation = read_identity(home.read_certificate()).federation
    published = await show(stub)
    reply = await stub.ListSites(operations_pb2.ListSitesRequest())
    return compare(federation, operator_key, reply.sites, published)


async def show(stub: operations_pb2_grpc.OperationsStub) -> Roster | None:
    """The published roster, if there is one; its signature is not checked.

    Raises:
        ProtocolError: what the server shows is no roster.
    """
    reply = await stub.ShowRoster(operations_pb2.ShowRosterRequest())
    try:
        return Roster.from_bytes(reply.signed) if reply.signed else None
    except SecureSumFailed as error:
        raise ProtocolError(f"the server shows something that is no roster: {error}") from None


async def publish(stub: operations_pb2_grpc.OperationsStub, drawn: Draft, key: Ed25519PrivateKey) -> Roster:
    """Sign a draft and publish it. The same draft gives the same bytes, so that this may be repeated.

    Raises:
        RunStateError: the members, or the roster, have changed meanwhile.
        ProtocolError: the server answers with another roster.
    """
    roster = create_roster(key, drawn.federation, drawn.version, drawn.public_keys)
    signed = roster.to_bytes()
    reply = await stub.PublishRoster(operations_pb2.Roster(version=roster.version, signed=signed))
    if reply.signed != signed:
        raise ProtocolError(f"the server answers with another roster than version {roster.version} just signed")
    return roster


def compare(
    federation: str, operator_key: bytes, sites: Iterable[operations_pb2.Site], published: Roster | None
) -> Draft:
    """A draft from the server's members and its newest roster.

    Raises:
        ProtocolError: a key or a version cannot be right.
        ConfigError: a name cannot be one.
    """
    version = published.version + 1 if published else 1
    if version > MAX_VERSION:
        raise ProtocolError(f"the server shows a roster of version {version - 1}, expected less than 2^62")
    in_force = published is not None and is_signed_by(published, operator_key, federation)
    before = set(published.public_keys) if published and in_force else set()
    members = parse_claims(federation, sites)
    active = [member for member in members if member.state is MemberState.ACTIVE]
    now = [member.public_key for member in active if member.public_key]
    if len(set(now)) < len(now):
        raise ProtocolError("the server lists one key for two sites, expected each site's own")
    listed = [DraftEntry(m.name, m.public_key, "" if m.public_key in before else "new") for m in active if m.public_key]
    names = {member.public_key: member.name for member in members}
    listed += [DraftEntry(names.get(key, "?"), key, "gone") for key in sorted(before - set(now), key=site_id)]
    return Draft(federation, version, tuple(listed), tuple(m.name for m in active if not m.public_key), in_force)


def parse_claims(federation: str, sites: Iterable[operations_pb2.Site]) -> list[Claim]:
    """The sites among the members that the server lists, by name.

    Raises:
        ProtocolError: a key or a state cannot be one.
        ConfigError: a name cannot be one.
    """
    found = []
    for site in sites:
        if site.role != "site":
            continue
        name, key = Identity(federation, "site", site.name).name, site.signing_key
        if len(key) not in (0, KEY_BYTES) or site.state not in set(MemberState):
            raise ProtocolError(f"the server lists {name} with a key of {len(key)} bytes, {site.state!r:.40}")
        found.append(Claim(name, key, MemberState(site.state)))
    return sorted(found, key=lambda claim: claim.name)


def is_signed_by(roster: Roster, operator_key: bytes, federation: str) -> bool:
    """Whether an operator's key has signed a roster of this federation."""
    try:
        roster.verify(operator_key, federation=federation, at_least=0)
    except SecureSumFailed:
        return False
    return True


def make_roster_key(path: Path, *, on_server_anyway: bool = False) -> bool:
    """Make the key, unless there is one; whether it was made.

    Raises:
        ConfigError: ``path`` is inside a server's home.
        StoreError: it cannot be written.
    """
    for folder in path.absolute().resolve().parents:
        if ServerHome(folder).config.exists() and not on_server_anyway:
            raise ConfigError(
                f"{path} is inside the server's home {folder}, expected a place that the server cannot read: "
                "whoever holds this key and the server can invent sites and learn what one site sent",
                hint="name another place with --file, best on another machine; for a trial, add --on-server-anyway",
            )
    if path.exists():
        return False
    private_folder(path.parent)
    write_private(path, new_signing_key_pem())
    return True


def public_roster_key(given: Path | None, operator: OperatorHome) -> bytes:
    """The public half of the operator's key; empty if none is named and none lies in its folder.

    Raises:
        ConfigError: the file named is not there, or holds something else.
    """
    path = given or operator.roster_key
    if given is None and not path.exists():
        return b""
    return read_roster_key(path).public_key().public_bytes_raw()


def read_roster_key(path: Path) -> Ed25519PrivateKey:
    """The operator's key.

    Raises:
        ConfigError: there is none, or the file holds something else.
    """
    missing = ConfigError(
        f"there is no roster key {path}",
        hint="make one with 'foedus roster key', or name it with --file or FOEDUS_ROSTER_KEY",
    )
    return read_signing_key(read_text(path, missing=missing, lossy=True).encode(), str(path))
