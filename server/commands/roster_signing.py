"""Sign the roster (the list of site keys) on the operator's machine. Its key must never be stored on the server.

The server is untrusted here: key ids are derived locally, names are validated, and the current roster counts only if
this operator signed it. Only an out-of-band comparison of key ids shows that a key belongs to its site.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Literal

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...core.files import private_folder, write_private
from ...core.inputs import read_text
from ...errors import AccessDenied, ConfigError, ProtocolError, SecureSumFailed
from ...privacy.committee.proposal import Proposal, Request, propose_committee
from ...privacy.committee.roster import Candidate, CommitteeRoster, create_committee_roster
from ...privacy.pki.certificates import read_identity
from ...privacy.pki.identity import Identity
from ...privacy.pki.signing_keys import format_fingerprint, new_signing_key_pem, read_signing_key
from ...privacy.secagg.crypto.keys import KEY_BYTES
from ...privacy.secagg.crypto.roster import Roster, create_roster
from ...privacy.secagg.crypto.signing import site_id
from ...privacy.submitters.members import MemberRoster, Role, RosterMember, create_member_roster
from ...privacy.submitters.roster import SubmitterRoster, create_submitter_roster
from ...protos.address import is_loopback
from ...protos.v1 import operations_pb2
from ..api.credentials import OperatorHome
from ..api.known_members import read_known_members, read_pinned_roster_key
from ..api.messages import MemberDetails
from ..api.stub import OperationsStub, require_same_version
from ..config import ServerHome
from ..storage.members import MemberState
from .roster_admission import Admission, draft_admission
from .roster_submitters import SubmitterDraft, draft_submitters

Change = Literal["", "new", "gone", "renamed", "new role"]
MAX_VERSION: Final = 1 << 62  # highest roster version
LOCAL_ROSTER_KEY: Final = Path("roster.key")


@dataclass(frozen=True, slots=True)
class ReportedSite:
    """A site as reported by the server.

    Attributes:
        public_key: Empty if the site has no signing key.
        is_host: The site is connected and offers no data.
        role: The role in which it last connected. It is ``SITE`` for one that has never connected.
        key_sha256: The digest of its TLS key.
    """

    name: str
    public_key: bytes
    state: MemberState
    is_host: bool = False
    role: Role = Role.SITE
    is_connected: bool = False
    key_sha256: str = ""


@dataclass(frozen=True, slots=True)
class Published:
    """The server's lists, all unverified, and its own key."""

    roster: Roster | None = None
    committee: CommitteeRoster | None = None
    server_key: bytes = b""
    submitters: SubmitterRoster | None = None
    members: MemberRoster | None = None

    def signed_members(self, operator_key: bytes, federation: str) -> MemberRoster | None:
        """Return the names and roles if ``operator_key`` signed them for this roster."""
        if self.roster is None or self.members is None or not self.members.describes(self.roster):
            return None
        return self.members if self.members.is_signed_by(operator_key, federation) else None

    def signed_submitters(self, operator_key: bytes, federation: str) -> SubmitterRoster | None:
        """Return the submitters if ``operator_key`` signed them for this roster."""
        if self.roster is None or self.submitters is None or self.submitters.version != self.roster.version:
            return None
        return self.submitters if self.submitters.is_signed_by(operator_key, federation) else None

    def signed_committee(self, operator_key: bytes) -> CommitteeRoster | None:
        """Return the committee if ``operator_key`` signed it for this roster."""
        if self.roster is None or self.committee is None:
            return None
        try:
            self.committee.verify(operator_key, self.roster)
        except AccessDenied:
            return None
        return self.committee


@dataclass(frozen=True, slots=True)
class DraftEntry:
    """A key, its owner according to the server, and its change since the current roster.

    Attributes:
        role: The role to sign.
        before: The name and role that were last signed for the key.
        offers_data: The server reports that the member is connected with data.
        key_sha256: The digest of its TLS key.
    """

    name: str
    public_key: bytes
    change: Change
    role: Role = Role.SITE
    before: RosterMember | None = None
    offers_data: bool = False
    key_sha256: str = ""

    @property
    def key_id(self) -> str:
        """The ID of the signing key."""
        return site_id(self.public_key).hex()

    @property
    def fingerprint(self) -> str:
        """The text to compare out of band."""
        return format_fingerprint(self.key_id, self.key_sha256)


@dataclass(frozen=True, slots=True)
class Draft:
    """An unsigned roster.

    Attributes:
        listed: Active sites with a key, sorted by name, followed by the keys to be removed.
        without_key: Active sites without a signing key, which cannot take part in secure aggregation or gossip.
        in_force: Whether this operator's key signed the current roster.
        hosts: Active sites that offer no task, according to the server.
        server_key: The server's own signing key.
        current_committee: The committee that this operator's key signed with the current roster.
        committee: The committee to sign, set by ``add_committee``.
        submitters: The submitters to sign.
        has_members: Whether this operator's key signed names and roles with the current roster.
        admission: The members to approve before the roster is published.
    """

    federation: str
    version: int
    listed: tuple[DraftEntry, ...]
    without_key: tuple[str, ...]
    in_force: bool
    hosts: tuple[str, ...] = ()
    server_key: bytes = b""
    current_committee: CommitteeRoster | None = None
    committee: Proposal | None = None
    submitters: SubmitterDraft = field(default_factory=SubmitterDraft)
    has_members: bool = False
    admission: Admission = field(default_factory=Admission)

    @property
    def public_keys(self) -> tuple[bytes, ...]:
        """Keys to sign."""
        return tuple(listed.public_key for listed in self.listed if listed.change != "gone")

    @property
    def members(self) -> tuple[RosterMember, ...]:
        """Names and roles to sign."""
        return tuple(RosterMember(one.name, one.public_key, one.role) for one in self.listed if one.change != "gone")

    @property
    def changes(self) -> bool:
        """True if there is anything to sign."""
        if self.admission.admitted:
            return True
        if not self.in_force or any(listed.change for listed in self.listed):
            return True
        if not self.has_members or self.submitters.before != self.submitters.after:
            return True
        before, after = self.current_committee or Proposal(), self.committee
        return after is not None and (before.candidates, before.selection) != (after.candidates, after.selection)


async def draft(stub: OperationsStub, home: OperatorHome, operator_key: bytes, *, admit: bool = False) -> Draft:
    """Draft the next roster with ``compare``. With ``admit``, it includes the members that wait for approval."""
    await require_same_version(stub)
    federation = read_identity(home.read_certificate()).federation
    published = await fetch_published(stub)
    listed = await stub.ListSites(operations_pb2.ListSitesRequest())
    admission, sites = draft_admission(listed, admit=admit)
    members = published.signed_members(operator_key, federation)
    # The operator's own copy counts too, so that the server cannot reset the roles by withholding the list.
    lists = filter(None, (members, read_known_members(home, operator_key, federation)))
    previous = max(lists, key=lambda one: one.version, default=None)
    drawn = compare(federation, operator_key, sites, published.roster, previous)
    is_current = members is not None and set(members.members) == set(drawn.members)
    drawn = replace(drawn, has_members=is_current, admission=admission)
    committee = published.signed_committee(operator_key) if drawn.in_force else None
    current = published.signed_submitters(operator_key, federation)
    submitters = draft_submitters(sites, current.keys if current else {})
    return replace(drawn, server_key=published.server_key, current_committee=committee, submitters=submitters)


def assign_roles(drawn: Draft, roles: Mapping[str, Role]) -> Draft:
    """Return the draft with the roles that the operator has chosen, or raise ConfigError."""
    if not roles:
        return drawn
    unknown = sorted(roles.keys() - {member.name for member in drawn.members})
    if unknown:
        raise ConfigError(f"{unknown[0]!r:.70} is not an active site with a key", hint="see 'foedus server sites'")
    listed = []
    for entry in drawn.listed:
        if entry.change == "gone" or entry.name not in roles:
            listed.append(entry)
        else:
            listed.append(_mark_change(replace(entry, role=roles[entry.name])))
    return replace(drawn, listed=tuple(listed))


def add_committee(
    drawn: Draft, key: Ed25519PrivateKey, request: Request | None = None, remembered: CommitteeRoster | None = None
) -> Draft:
    """Return the draft with committee candidates, chosen by ``propose_committee``.

    ``remembered`` is the operator's own copy of the last committee that it signed. It counts as the previous choice
    unless the server shows a later one, so the server cannot undo a choice by withholding it.

    Raises:
        ConfigError: The request cannot be met.
        ProtocolError: The server claims the key of a site.
    """
    if drawn.server_key in drawn.public_keys:
        raise ProtocolError("the server lists its own key as the key of a site")
    public = key.public_key().public_bytes_raw()
    known = [
        committee
        for committee in (remembered, drawn.current_committee)
        if committee and committee.federation == drawn.federation and committee.is_signed_by(public)
    ]
    proposal = propose_committee(
        key,
        [Candidate(entry.name, entry.public_key) for entry in drawn.listed if entry.change != "gone"],
        drawn.server_key,
        previous=max(known, key=lambda committee: committee.roster_version, default=None),
        num_sites_before=sum(entry.change != "new" for entry in drawn.listed),
        hosts=drawn.hosts,
        request=request,
    )
    return replace(drawn, committee=proposal)


async def show(stub: OperationsStub) -> Roster | None:
    """Fetch the current roster, if any, without verifying its signature. Raise ProtocolError if it is malformed."""
    return (await fetch_published(stub)).roster


async def fetch_published(stub: OperationsStub) -> Published:
    """Fetch the current roster and the lists beside it without verifying them, or raise ProtocolError."""
    reply = await stub.ShowRoster(operations_pb2.ShowRosterRequest())
    if len(reply.server_signing_key) != KEY_BYTES:
        raise ProtocolError(f"the server's own key has {len(reply.server_signing_key)} bytes, expected {KEY_BYTES}")
    committee = CommitteeRoster.from_bytes(reply.committee) if reply.committee else None
    submitters = SubmitterRoster.from_bytes(reply.submitters) if reply.submitters else None
    members = MemberRoster.from_bytes(reply.members) if reply.members else None
    try:
        roster = Roster.from_bytes(reply.signed) if reply.signed else None
    except SecureSumFailed as error:
        raise ProtocolError(f"the server returned an invalid roster: {error}") from None
    return Published(roster, committee, reply.server_signing_key, submitters, members)


def sign_draft(drawn: Draft, key: Ed25519PrivateKey) -> tuple[Roster, CommitteeRoster | None]:
    """Sign a draft's roster and, if it has one, its committee."""
    roster = create_roster(key, drawn.federation, drawn.version, drawn.public_keys)
    if drawn.committee is None:
        return roster, None
    return roster, create_committee_roster(key, roster, drawn.committee.candidates, drawn.committee.selection)


def sign_members(drawn: Draft, key: Ed25519PrivateKey) -> MemberRoster:
    """Sign a draft's names and roles."""
    return create_member_roster(key, sign_draft(drawn, key)[0], drawn.members)


async def publish(stub: OperationsStub, drawn: Draft, key: Ed25519PrivateKey) -> Roster:
    """Sign and publish a draft. Signing is deterministic, so the call is safe to retry.

    Raises:
        RunStateError: The members or the roster changed after drafting.
        ProtocolError: The server returned a different roster.
    """
    roster, committee = sign_draft(drawn, key)
    request = operations_pb2.Roster(
        version=roster.version, signed=roster.to_bytes(), committee=committee.to_bytes() if committee else b""
    )
    request.members = sign_members(drawn, key).to_bytes()
    submitters = create_submitter_roster(key, drawn.federation, drawn.version, drawn.submitters.after, has_members=True)
    request.submitters = submitters.to_bytes()
    reply = await stub.PublishRoster(request)
    if (reply.signed, reply.committee) != (request.signed, request.committee):
        raise ProtocolError(f"the server returned a roster that differs from the signed version {roster.version}")
    return roster


def compare(
    federation: str,
    operator_key: bytes,
    sites: Iterable[MemberDetails],
    published: Roster | None,
    previous: MemberRoster | None = None,
) -> Draft:
    """Build a draft from the server's member list, its current roster, and the verified ``previous`` names and roles.

    Raises:
        ProtocolError: A key or the version is invalid.
        ConfigError: A site name is invalid.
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
        raise ProtocolError("the server lists the same key for two sites")
    if len({member.name for member in members}) < len(members):
        raise ProtocolError("the server lists two sites with the same name")
    signed = {member.signing_key: member for member in previous.members} if previous else {}
    listed = [_draft_entry(m, m.public_key in before, signed.get(m.public_key)) for m in active if m.public_key]
    owners = {m.public_key: (m.name, m.role) for m in members} | {key: (m.name, m.role) for key, m in signed.items()}
    for key in sorted(before - set(now), key=site_id):
        name, role = owners.get(key, ("?", Role.SITE))
        listed.append(DraftEntry(name, key, "gone", role))
    without_key, hosts = tuple(m.name for m in active if not m.public_key), tuple(m.name for m in active if m.is_host)
    return Draft(federation, version, tuple(listed), without_key, in_force, hosts)


def _draft_entry(site: ReportedSite, is_listed: bool, before: RosterMember | None) -> DraftEntry:
    """Take the role that the server reports, except that only the operator can turn another role into "site"."""
    role = site.role
    if before is not None and before.role is not Role.SITE and role is not Role.SPLIT_WORKER:
        role = before.role
    offers_data = site.is_connected and site.role is Role.SITE
    change: Change = "" if is_listed else "new"
    return _mark_change(DraftEntry(site.name, site.public_key, change, role, before, offers_data, site.key_sha256))


def _mark_change(entry: DraftEntry) -> DraftEntry:
    if entry.change == "new" or entry.before is None:
        return entry
    if entry.before.name != entry.name:
        return replace(entry, change="renamed")
    if entry.before.role is not entry.role:
        return replace(entry, change="new role")
    return replace(entry, change="")


def _read_role(site: MemberDetails) -> Role:
    if site.is_split_worker:
        return Role.SPLIT_WORKER
    if site.without_data:
        return Role.HOST
    return Role.SITE


def parse_claims(federation: str, sites: Iterable[MemberDetails]) -> list[ReportedSite]:
    """Validate the sites in the server's member list, and return them sorted by name.

    Raises:
        ProtocolError: A key or a state is invalid.
        ConfigError: A site name is invalid.
    """
    claims = []
    for site in sites:
        if site.role != "site":
            continue
        name, key = Identity(federation, "site", site.name).name, site.signing_key
        if len(key) not in (0, KEY_BYTES) or site.state not in set(MemberState):
            raise ProtocolError(
                f"the server lists {name} with an invalid key ({len(key)} bytes) or state ({site.state!r:.40})"
            )
        is_host = site.connected and site.without_data
        state = MemberState(site.state)
        claims.append(ReportedSite(name, key, state, is_host, _read_role(site), site.connected, site.key_sha256))
    return sorted(claims, key=lambda claim: claim.name)


def is_signed_by(roster: Roster, operator_key: bytes, federation: str) -> bool:
    """Return whether ``operator_key`` signed the roster for this federation."""
    try:
        roster.verify(operator_key, federation=federation, at_least=0)
    except SecureSumFailed:
        return False
    return True


def make_roster_key(path: Path, *, on_server_anyway: bool = False) -> bool:
    """Create the roster key unless it exists, and return whether it was created.

    Raises:
        ConfigError: ``path`` is inside a server home.
        StoreError: The file cannot be written.
    """
    folder = find_server_home(path)
    if folder and not on_server_anyway:
        raise ConfigError(
            f"{path} is inside the server's home {folder}: "
            "a server that can read the roster key can add fake sites and learn a single site's update",
            hint="choose another path with --file, ideally on another machine; for testing, add --on-server-anyway",
        )
    if path.exists():
        return False
    private_folder(path.parent)
    write_private(path, new_signing_key_pem())
    return True


def require_other_machine(operator: OperatorHome) -> None:
    """Raise ConfigError if the credentials are in a server's home, unless that server is a trial on loopback."""
    folder = find_server_home(operator.key)
    if folder is None:
        return
    address = ServerHome(folder).read_config().address
    if not is_loopback(address):
        raise ConfigError(
            f"the roster key would be created on the machine of the server {address}: "
            "a server that can read it can add fake sites and learn a single site's update",
            hint="invite an administrator with 'foedus server invite NAME --role administrator --approved', and "
            "continue on their machine; for testing, run 'foedus roster key --on-server-anyway'",
        )


def find_server_home(path: Path) -> Path | None:
    """Return the server home that contains a path, if there is one."""
    for folder in path.absolute().resolve().parents:
        if ServerHome(folder).config.exists():
            return folder
    return None


def find_roster_key(operator: OperatorHome) -> Path:
    """Return the default path of the roster key.

    That is in the operator folder, or in the working directory if the key there is the pinned one.
    """
    if operator.roster_key.exists():
        return operator.roster_key
    pinned = read_pinned_roster_key(operator)
    if not (pinned and LOCAL_ROSTER_KEY.exists()):
        return operator.roster_key
    if public_roster_key(LOCAL_ROSTER_KEY, operator) != pinned:
        return operator.roster_key
    return LOCAL_ROSTER_KEY


def public_roster_key(given: Path | None, operator: OperatorHome) -> bytes:
    """Return the public roster key, or empty bytes if no path is given and there is no key at the default one."""
    path = given or find_roster_key(operator)
    if given is None and not path.exists():
        return b""
    return read_roster_key(path).public_key().public_bytes_raw()


def read_roster_key(path: Path) -> Ed25519PrivateKey:
    """Read the private roster key, or raise ConfigError if the file is missing or malformed."""
    missing = ConfigError(
        f"there is no roster key {path}",
        hint="create one with 'foedus roster key', or give its path with --file or FOEDUS_ROSTER_KEY",
    )
    return read_signing_key(read_text(path, missing=missing, lossy=True).encode(), str(path))
