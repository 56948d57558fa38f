"""Storage of rosters, the operator-signed lists of site keys. The server distributes them but cannot sign them."""

from __future__ import annotations

import hashlib
from typing import Final

from sqlalchemy import func, select

from ...core.clock import Clock
from ...errors import (
    AccessDenied,
    ConfigError,
    MessageTooLarge,
    NotFound,
    ProtocolError,
    RunStateError,
    SecureSumFailed,
)
from ...privacy.committee.roster import CommitteeRoster
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secagg.crypto.signing import site_id
from ...privacy.submitters.members import MemberRoster
from ...privacy.submitters.roster import SubmitterRoster
from .audit_log import append_event
from .database import Store
from .database.schema import ROSTER_MEMBERS, ROSTERS
from .registry import Registry

MAX_ROSTER_BYTES: Final = 512 << 10  # 16,000 sites; fits in one session message together with a descriptor


class Rosters:
    """Database access for rosters.

    Each site verifies the signature against its pinned operator key. The server does not, because a check against a key
    of its own choosing would add no security.
    """

    def __init__(self, store: Store, clock: Clock, registry: Registry, federation: str) -> None:
        self._store = store
        self._clock = clock
        self._registry = registry
        self._federation = federation

    def latest(self) -> Roster | None:
        """Return the latest roster, or None if none was published."""
        signed = read_latest(self._store, "signed")
        return None if signed is None else Roster.from_bytes(signed)

    def roster(self, version: int) -> Roster:
        """Return the roster with this version, or raise NotFound."""
        rows = self._store.select(ROSTERS, "signed", version=version)
        if not rows:
            raise NotFound(f"there is no roster of version {version}", hint="'foedus roster show' shows the latest")
        return Roster.from_bytes(rows[0]["signed"])

    def committee(self, version: int) -> CommitteeRoster | None:
        """Return the committee roster that was signed with a roster version, if any. It may have no candidates."""
        rows = self._store.select(ROSTERS, "committee", version=version)
        return CommitteeRoster.from_bytes(rows[0]["committee"]) if rows and rows[0]["committee"] else None

    def latest_committee(self) -> CommitteeRoster | None:
        """Return the committee roster of the latest roster, or None if that roster names no candidates."""
        committee = self.committee(read_latest_version(self._store))
        return committee if committee and committee.candidates else None

    def latest_submitters(self) -> SubmitterRoster | None:
        """Return the list of submitters that was signed with the latest roster, if any."""
        listed = read_latest(self._store, "submitters")
        return SubmitterRoster.from_bytes(listed) if listed else None

    def members(self, version: int) -> MemberRoster | None:
        """Return the names and roles that were signed with a roster version, if any."""
        rows = self._store.select(ROSTER_MEMBERS, version=version)
        return MemberRoster.from_bytes(rows[0]["signed"]) if rows else None

    def publish(self, signed: bytes, committee: bytes = b"", submitters: bytes = b"", members: bytes = b"") -> Roster:
        """Store the next roster with the lists signed beside it. Repeating the last publication has no effect.

        Raises:
            MessageTooLarge, ProtocolError: The bytes are not a valid roster, or a list does not belong to it.
            ConfigError: The roster belongs to another federation.
            RunStateError: Its version is not the next one, or it lists a key or name that is no active site's.
        """
        roster = _read(signed)
        latest = self.latest()
        candidates = CommitteeRoster.from_bytes(committee) if committee else None
        listed = SubmitterRoster.from_bytes(submitters) if submitters else None
        if listed and (listed.federation, listed.version) != (roster.federation, roster.version):
            raise ProtocolError("the list of submitters belongs to another roster", hint="run 'foedus roster sign'")
        named = MemberRoster.from_bytes(members) if members else None
        if named and not named.describes(roster):
            raise ProtocolError("the list of members belongs to another roster", hint="run 'foedus roster sign'")
        is_same = latest is not None and signed == latest.to_bytes() and listed in (None, self.latest_submitters())
        is_same = is_same and named in (None, self.members(roster.version))
        if latest is not None and is_same and candidates in (None, self.committee(latest.version)):
            return latest
        self._require_next(roster, latest.version + 1 if latest else 1)
        if candidates:
            self._require_valid(candidates, roster)
        if named:
            self._require_true_names(named)
        digest = hashlib.sha256(signed).hexdigest()
        with self._store.transaction(f"publishing roster {roster.version}") as db:
            db.insert(
                ROSTERS,
                version=roster.version,
                signed=signed,
                committee=committee or None,
                submitters=submitters or None,
            )
            if named:
                db.insert(ROSTER_MEMBERS, version=roster.version, signed=members)
            fields = {"version": roster.version, "sha256": digest, "sites": len(roster.public_keys)}
            if candidates and candidates.candidates:
                fields |= {"committee": ",".join(candidates.names), "committee_sha256": candidates.digest.hex()}
            if listed and listed.keys:
                fields |= {"submitters": ",".join(listed.keys)}
            append_event(db, self._clock.now(), "roster_published", fields)
        return roster

    def _require_valid(self, committee: CommitteeRoster, roster: Roster) -> None:
        try:
            committee.require_bound_to(roster)
        except AccessDenied as error:
            raise ProtocolError(f"invalid committee roster: {error}", hint="run 'foedus roster sign'") from None
        keys = self._registry.signing_keys()
        for candidate in committee.candidates:
            if not candidate.is_server and keys.get(candidate.name) != candidate.signing_key:
                raise RunStateError(
                    f"the committee lists {candidate.name} with the key {candidate.id.hex()}, which is not that site's",
                    hint="'foedus roster sign' lists the active sites and signs again",
                )

    def _require_true_names(self, named: MemberRoster) -> None:
        keys = self._registry.signing_keys()
        for member in named.members:
            if keys.get(member.name) != member.signing_key:
                raise RunStateError(
                    f"the roster lists {member.name} with the key {site_id(member.signing_key).hex()}, "
                    "which is not that site's",
                    hint="'foedus roster sign' lists the active sites and signs again",
                )

    def _require_next(self, roster: Roster, version: int) -> None:
        if roster.federation != self._federation:
            raise ConfigError(
                f"the roster is for federation {roster.federation!r:.80}, expected {self._federation!r}",
                hint="use this federation's roster key and operator folder",
            )
        if roster.version != version:
            raise RunStateError(
                f"the roster has version {roster.version}, expected {version}",
                hint="another roster was published in the meantime; run 'foedus roster sign' again",
            )
        active = set(self._registry.signing_keys().values())
        for key in roster.public_keys:
            if key not in active:
                raise RunStateError(
                    f"the roster lists the key {site_id(key).hex()}, which belongs to no active site",
                    hint="'foedus roster sign' lists the active sites and signs again",
                )


def read_latest_version(store: Store) -> int:
    """Return the version of the latest roster, or 0."""
    return int(store.query(lambda: select(func.max(ROSTERS.c.version)))[0][0] or 0)


def read_latest(store: Store, column: str) -> bytes | None:
    """Return a column of the latest roster, or None if there is no roster."""
    rows = store.select(ROSTERS, column, version=read_latest_version(store))
    return rows[0][0] if rows else None


def _read(signed: bytes) -> Roster:
    if len(signed) > MAX_ROSTER_BYTES:
        raise MessageTooLarge(f"the roster has {len(signed)} bytes, at most {MAX_ROSTER_BYTES} are allowed")
    try:
        return Roster.from_bytes(signed)
    except SecureSumFailed as error:
        raise ProtocolError(f"invalid roster: {error}", hint="create it with 'foedus roster sign'") from None
