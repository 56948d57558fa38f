"""Registry of federation members (sites and operators), with their invitations, keys and reputation.

Member states are invited → pending → active ⇄ suspended → revoked. A revoked name can be invited again. Its old
certificates remain invalid, because authorisation checks the member's current key.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from sqlalchemy import Update, bindparam, case, select, update

from ...core.clock import Clock
from ...errors import AccessDenied, ConfigError, EnrolmentError, NotApproved, NotFound, RunStateError, TokenRefused
from ...privacy.pki.identity import Identity, Role
from ...privacy.secagg.crypto.keys import KEY_BYTES
from ...privacy.secagg.crypto.signing import site_id
from ...privacy.secrets import Secret, matches, new_token, token_hash
from .audit_log import append_event
from .database import Connection, Row, Store, matching
from .database.schema import INVITATIONS, MEMBERS
from .members import LOCAL_ORIGIN, Member, MemberState, OperatorRole, Renewal, member_from
from .renewals import Renewals


def check_signing_key(store: Store, key: bytes, role: str, name: str) -> None:
    """Raise EnrolmentError unless a signing key is empty, or has 32 bytes and is unique among non-revoked members.

    The error does not name the key's owner, because enrolment must not reveal other members' names.
    """
    if len(key) not in (0, KEY_BYTES):
        raise EnrolmentError(
            f"the signing key has {len(key)} bytes, expected {KEY_BYTES}",
            hint="join with the same foedus version as the server",
        )
    owners = store.select(MEMBERS, "role", "name", "state", signing_key=key)
    if any(
        owner["state"] != MemberState.REVOKED and (owner["role"], owner["name"]) != (role, name) for owner in owners
    ):
        raise EnrolmentError(
            f"another member already uses the signing key {site_id(key).hex()}",
            hint="join with an empty --home: a copied home contains the original site's keys",
        )


@dataclass(frozen=True, slots=True)
class SiteReputation:
    """Exponentially weighted rejection rate of a site, over the ``rounds_judged`` rounds since its last approval."""

    rejection_rate: float = 0.0
    rounds_judged: int = 0


_CHANGES = {  # action -> (new state, states in which the action is allowed)
    "approve": (MemberState.ACTIVE, (MemberState.PENDING, MemberState.SUSPENDED)),
    "suspend": (MemberState.SUSPENDED, (MemberState.ACTIVE,)),
    "revoke": (MemberState.REVOKED, (MemberState.PENDING, MemberState.ACTIVE, MemberState.SUSPENDED)),
}


class Registry:
    """Database access for members. Membership changes are written to the audit log."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        # Cached because every call and chunk is authorised. This class clears the cache whenever it changes a member.
        self._known: dict[tuple[str, str], Member] = {}
        self.renewals = Renewals(clock)

    def members(self) -> list[Member]:
        """Return all members, followed by the open invitations as members in the invited state."""
        rows = self._store.query(lambda: select(MEMBERS).order_by(MEMBERS.c.role.desc(), MEMBERS.c.name))
        known = [member_from(row) for row in rows]
        names = {(member.role, member.name) for member in known}
        invited = self._store.query(
            lambda: (
                select(INVITATIONS)
                .where(INVITATIONS.c.key_sha256.is_(None), INVITATIONS.c.expires > bindparam("now"))
                .order_by(INVITATIONS.c.name, INVITATIONS.c.role)
            ),
            now=self._clock.now(),
        )
        waiting = {(row["role"], row["name"]): row for row in invited if (row["role"], row["name"]) not in names}
        return known + [
            Member(row["name"], row["role"], MemberState.INVITED, "", "", "", None, None, b"", row["operator_role"])
            for row in waiting.values()
        ]

    def member(self, role: str, name: str) -> Member:
        """Return a member, or raise NotFound."""
        found = self._known.get((role, name))
        if found is None:
            rows = self._store.select(MEMBERS, role=role, name=name)
            if not rows:
                raise NotFound(f"there is no {role} {name!r}", hint="'foedus server sites ls' lists them")
            found = self._known[role, name] = member_from(rows[0])
        return found

    def active_sites(self) -> set[str]:
        """Return the names of the active sites."""
        rows = self._store.select(MEMBERS, "name", role="site", state="active")
        return {row["name"] for row in rows}

    def barred_sites(self) -> dict[str, MemberState]:
        """Return the state of each revoked or suspended site."""
        rows = self._store.query(
            lambda: select(MEMBERS.c.name, MEMBERS.c.state).where(
                matching(MEMBERS, role="site", state=("revoked", "suspended"))
            )
        )
        return {row["name"]: MemberState(row["state"]) for row in rows}

    def hosts(self) -> set[str]:
        """Return the names of the sites that had neither a task nor records when they last connected."""
        return {row["name"] for row in self._store.select(MEMBERS, "name", without_data=1)}

    def set_without_data(self, name: str, without_data: bool) -> None:
        """Record whether a site is a host without data. Nothing is written unless that has changed."""
        rows = self._store.select(MEMBERS, "without_data", role="site", name=name)
        if rows and bool(rows[0][0]) != without_data:
            with self._store.transaction(f"recording whether {name} has data") as db:
                db.update(MEMBERS, {"role": "site", "name": name}, without_data=without_data)

    def signing_keys(self) -> Mapping[str, bytes]:
        """Return the Ed25519 public keys of the active sites, by name."""
        rows = self._store.select(MEMBERS, "name", "signing_key", role="site", state="active")
        return {name: key for name, key in rows if key is not None}

    def find_signer(self, id: bytes) -> str:
        """Return the name of the site with this key id, preferring one that is not revoked, or raise NotFound."""
        rows = self._store.query(
            lambda: (
                select(MEMBERS.c.name, MEMBERS.c.signing_key)
                .where(MEMBERS.c.role == "site", MEMBERS.c.signing_key.is_not(None))
                .order_by(MEMBERS.c.state == "revoked", MEMBERS.c.name)
            )
        )
        for row in rows:
            if site_id(row["signing_key"]) == id:
                name: str = row["name"]
                return name
        raise NotFound(f"no site has a signing key with the id {id.hex()}")

    def invite(
        self,
        name: str,
        role: Role,
        *,
        lifetime_seconds: float,
        approved: bool,
        operator_role: str = OperatorRole.ADMINISTRATOR,
        inviter: str = "",
    ) -> tuple[Secret, float]:
        """Create a one-time invitation secret, and return it with its expiry time.

        Unused invitations for the name are deleted, so that none can later replace a suspended or revoked member.
        An unused invitation of an operator is valid only while its ``inviter`` is an active administrator.

        Raises:
            RunStateError: The name belongs to a member that is not revoked.
        """
        secret, expires = new_token(), self._clock.now() + lifetime_seconds
        taken = self._store.select(MEMBERS, "state", role=role, name=name)
        if taken and taken[0]["state"] != MemberState.REVOKED:
            raise RunStateError(
                f"{role} {name!r} already exists and is {taken[0]['state']}",
                hint="revoke it first, or use another name",
            )
        granted = operator_role if role == "operator" else ""
        with self._store.transaction(f"inviting {name}") as db:
            _cancel_invitations(db, role, name)
            db.insert(
                INVITATIONS,
                secret_sha256=token_hash(secret),
                name=name,
                role=role,
                approved=approved,
                expires=expires,
                operator_role=granted,
                inviter=inviter,
            )
            self._event(
                db,
                f"{role}_invited",
                name=name,
                approved=approved,
                expires=expires,
                **({"role": granted} if granted else {}),
            )
        return secret, expires

    def redeem(
        self, secret: Secret, *, request_pem: str, key_sha256: str, origin: str, signing_key: bytes = b""
    ) -> Member:
        """Redeem an invitation. A member may repeat the call with the same keys to poll for approval.

        A repeated call may add a signing key, but never replaces one. After its expiry, a redeemed invitation yields
        only the first certificate, in case approval came late. A leaked invitation and old key are then useless.

        Raises:
            TokenRefused: The invitation is unknown, expired, or was used with another key.
            EnrolmentError: The signing key fails ``check_signing_key``.
            NotApproved: The member has been suspended or revoked.
        """
        invitation = self._find_invitation(secret)
        name, role = invitation["name"], invitation["role"]
        check_signing_key(self._store, signing_key, role, name)
        if invitation["key_sha256"] is None:
            if invitation["expires"] <= self._clock.now():
                raise TokenRefused(
                    f"the invitation of {name!r} has expired", hint="ask the federation administrator for a new one"
                )
            state = MemberState.ACTIVE if invitation["approved"] else MemberState.PENDING
            with self._store.transaction(f"enrolling {name}") as db:
                db.update(INVITATIONS, {"secret_sha256": token_hash(secret)}, key_sha256=key_sha256)
                db.delete(MEMBERS, role=role, name=name)
                db.insert(
                    MEMBERS,
                    name=name,
                    role=role,
                    state=state,
                    request_pem=request_pem,
                    key_sha256=key_sha256,
                    origin=origin,
                    signing_key=signing_key or None,
                    operator_role=invitation["operator_role"],
                )
                extra = {"actor": f"{role}:{name}"} | ({"signing_key": signing_key.hex()} if signing_key else {})
                self._event(db, f"{role}_joined", name=name, key=key_sha256, origin=origin, state=state, **extra)
        elif invitation["key_sha256"] != key_sha256:
            raise TokenRefused(
                f"the invitation of {name!r} was already used with another key",
                hint="if that was not you, tell the federation administrator at once; ask for a new invitation",
            )
        member = self.member(role, name)
        if member.key_sha256 != key_sha256:
            raise TokenRefused(f"{name!r} has joined again with a newer invitation", hint="use the newer home folder")
        if member.state in (MemberState.SUSPENDED, MemberState.REVOKED):
            raise NotApproved(f"{role} {name!r} is {member.state}", hint="ask the federation administrator")
        if member.certificate_expires is not None and invitation["expires"] <= self._clock.now():
            raise TokenRefused(
                f"the invitation of {name!r} has expired, and its certificate was issued already",
                hint="the certificate is in the home folder that joined; if it is lost, ask for a new invitation",
            )
        return self._with_signing_key(member, signing_key)

    def get_reputation(self, site: str) -> SiteReputation:
        """Return a site's reputation, which is zero until a round has scored it."""
        rows = self._store.select(MEMBERS, "rejection_rate", "rounds_judged", role="site", name=site)
        return SiteReputation(**rows[0]) if rows else SiteReputation()

    def list_distrusted(self, above: float, after_rounds: int) -> dict[str, SiteReputation]:
        """Return the active sites whose rejection rate exceeds ``above`` after at least ``after_rounds`` rounds."""
        rows = self._store.query(
            lambda: (
                select(MEMBERS.c.name, MEMBERS.c.rejection_rate, MEMBERS.c.rounds_judged)
                .where(
                    matching(MEMBERS, role="site", state="active"),
                    MEMBERS.c.rejection_rate > bindparam("above"),
                    MEMBERS.c.rounds_judged >= bindparam("after_rounds"),
                )
                .order_by(MEMBERS.c.name)
            ),
            above=above,
            after_rounds=after_rounds,
        )
        return {row["name"]: SiteReputation(row["rejection_rate"], row["rounds_judged"]) for row in rows}

    def change(self, role: str, name: str, action: str, reason: str = "") -> Member:
        """Approve, suspend or revoke a member. The call is idempotent.

        Approval resets the reputation of a member that was not active, and allows one renewal of an expired
        certificate. ``reason`` explains an automatic change in the audit log.

        Raises:
            NotFound: The member does not exist.
            RunStateError: The action is unknown, not allowed in the member's state, or bars the last administrator.
        """
        if action not in _CHANGES:
            raise RunStateError(f"{action!r:.40} is not one of {', '.join(_CHANGES)}")
        to, allowed = _CHANGES[action]
        member = self.member(role, name)
        if member.state is not to:
            if member.state not in allowed:
                raise RunStateError(f"cannot {action} {role} {name!r}: it is {member.state}")
            self._set_state(role, name, to, reason)
        if to is not MemberState.ACTIVE:
            self.renewals.close(role, name, member.key_sha256)
        elif self.renewals.get(member) in (Renewal.EXPIRED, Renewal.REQUESTED):
            with self._store.transaction(f"approving the renewal of {name}") as db:
                self._event(db, f"{role}_renewal_approved", name=name, key=member.key_sha256)
            self.renewals.open(member, Renewal.APPROVED)
        return self.member(role, name)

    def set_operator_role(self, name: str, role: str) -> Member:
        """Change an operator's role. The call is idempotent.

        Raises:
            ConfigError: The role is unknown.
            NotFound: The operator has not joined.
            RunStateError: It is the last administrator.
        """
        if role not in tuple(OperatorRole):
            raise ConfigError(f"{role!r:.40} is not one of {', '.join(OperatorRole)}")
        previous = self.member("operator", name).operator_role
        if previous != role:
            with self._store.transaction(f"changing the role of {name}") as db:
                db.update(MEMBERS, {"role": "operator", "name": name}, operator_role=role)
                self._event(db, "operator_role_changed", name=name, role=role, previous=previous)
                if previous == OperatorRole.ADMINISTRATOR:
                    self._retire_administrator(db, name)
        return self.member("operator", name)

    def request_renewal(self, member: Member, origin: str) -> bool:
        """Record the request of an authorised member whose renewal is not approved. Return whether it is new."""
        new = self.renewals.get(member) is not Renewal.REQUESTED
        if new:
            with self._store.transaction(f"recording the renewal request of {member.name}") as db:
                fields = {"key": member.key_sha256, "origin": origin, "actor": f"{member.role}:{member.name}"}
                self._event(db, f"{member.role}_renewal_requested", name=member.name, **fields)
        self.renewals.open(member, Renewal.REQUESTED)
        return new

    def authorise(self, identity: Identity, key_sha256: str) -> None:
        """Raise AccessDenied or NotApproved unless an authenticated caller is an active member with this key."""
        try:
            member = self.member(identity.role, identity.name)
        except NotFound:
            raise AccessDenied(f"{identity.role} {identity.name!r} is not a member of this federation") from None
        if member.state is not MemberState.ACTIVE:
            raise NotApproved(
                f"{identity.role} {identity.name!r} is {member.state}", hint="ask the federation administrator"
            )
        if member.key_sha256 != key_sha256:
            raise AccessDenied(f"{identity.role} {identity.name!r} has enrolled again with another key")

    def record_certificate(self, role: str, name: str, *, key_sha256: str, expires: float) -> None:
        """Record the key and expiry time of a member's latest certificate, which uses up any renewal approval."""
        with self._store.transaction(f"certifying {name}") as db:
            db.update(MEMBERS, {"role": role, "name": name}, key_sha256=key_sha256, certificate_expires=expires)
            self._event(db, f"{role}_certified", name=name, key=key_sha256, expires=expires, actor=f"{role}:{name}")
        self.renewals.close(role, name, key_sha256)

    def update_expiry(self, identity: Identity, expires: float) -> None:
        """Record the expiry time of an authorised caller's certificate if it is later, as it can be after a restore."""
        if expires <= (self.member(identity.role, identity.name).certificate_expires or 0):
            return
        with self._store.transaction(f"recording the certificate of {identity.name}") as db:
            db.update(MEMBERS, {"role": identity.role, "name": identity.name}, certificate_expires=expires)
        self._known.clear()

    def add(self, name: str, role: Role, *, key_sha256: str, expires: float, signing_key: bytes | None = None) -> None:
        """Add an active member without an invitation, such as the first operator, who is an administrator."""
        granted = OperatorRole.ADMINISTRATOR if role == "operator" else ""
        with self._store.transaction(f"adding {name}") as db:
            _cancel_invitations(db, role, name)
            db.delete(MEMBERS, role=role, name=name)
            db.insert(
                MEMBERS,
                name=name,
                role=role,
                state=MemberState.ACTIVE,
                request_pem="",
                key_sha256=key_sha256,
                origin=LOCAL_ORIGIN,
                certificate_expires=expires,
                signing_key=signing_key,
                operator_role=granted,
            )
            self._event(db, f"{role}_added", name=name, key=key_sha256)

    def set_last_seen(self, name: str, when: float) -> None:
        """Record when a site was last connected."""
        with self._store.transaction(f"recording the last contact with {name}") as db:
            db.update(MEMBERS, {"role": "site", "name": name}, last_seen=when)
        self._known.clear()

    def _set_state(self, role: str, name: str, to: MemberState, reason: str) -> None:
        member = self.member(role, name)
        with self._store.transaction(f"making {name} {to}") as db:
            db.update(MEMBERS, {"role": role, "name": name}, state=to)
            if to is MemberState.ACTIVE:
                db.update(MEMBERS, {"role": role, "name": name}, rejection_rate=0.0, rounds_judged=0)
            self._event(db, f"{role}_{to}", name=name, **({"reason": reason} if reason else {}))
            if (member.state, member.operator_role) == (MemberState.ACTIVE, OperatorRole.ADMINISTRATOR):
                self._retire_administrator(db, name)

    def _retire_administrator(self, db: Connection, name: str) -> None:
        """Raise unless another administrator is active. Cancel the invitations with which this one could return."""
        if not self._store.select(MEMBERS, "name", operator_role=OperatorRole.ADMINISTRATOR, state=MemberState.ACTIVE):
            raise RunStateError(
                f"{name!r} is the last active administrator",
                hint="first appoint another one with 'foedus server sites role NAME administrator'",
            )
        sent = self._store.select(INVITATIONS, role="operator", inviter=name)
        unused = [row for row in sent if row["key_sha256"] is None]
        for row in unused:
            db.delete(INVITATIONS, secret_sha256=row["secret_sha256"])
        if names := sorted(row["name"] for row in unused):
            self._event(db, "invitations_cancelled", inviter=name, names=names)

    def _with_signing_key(self, member: Member, signing_key: bytes) -> Member:
        if signing_key in (b"", member.signing_key):
            return member
        if member.signing_key:
            raise TokenRefused(
                f"the invitation of {member.name!r} was already used with another signing key",
                hint="restore the signing.pem that this home joined with, or ask for a new invitation",
            )
        with self._store.transaction(f"recording the signing key of {member.name}") as db:
            db.update(MEMBERS, {"role": member.role, "name": member.name}, signing_key=signing_key)
            actor = f"{member.role}:{member.name}"
            self._event(db, f"{member.role}_signs", name=member.name, signing_key=signing_key.hex(), actor=actor)
        return self.member(member.role, member.name)

    def _find_invitation(self, secret: Secret) -> Row:
        # Compare with every stored hash in constant time, so that timing reveals nothing about a match.
        found = None
        for row in self._store.select(INVITATIONS):
            if matches(secret, row["secret_sha256"]):
                found = row
        if found is None:
            raise TokenRefused(
                "the server does not know this invitation", hint="ask the federation administrator for a new one"
            )
        return found

    def _event(self, db: Connection, event: str, /, **fields: object) -> None:
        self._known.clear()
        append_event(db, self._clock.now(), event, fields)


def update_reputations(db: Connection, rejected: Mapping[str, bool], memory: float) -> None:
    """Update each scored site's rejection rate, with decay ``memory``. Call this in the round's final transaction."""
    rows = [
        {"name": site, "memory": memory, "rise": (1 - memory) * is_rejected} for site, is_rejected in rejected.items()
    ]
    db.executemany(_update_reputation, rows)


def _update_reputation() -> Update:
    rate = MEMBERS.c.rejection_rate
    kept = case((rate < 1e-100, 0), else_=rate)  # PostgreSQL raises an error if a product underflows
    return (
        update(MEMBERS)
        .where(matching(MEMBERS, "name", role="site"))
        .values(
            rejection_rate=bindparam("memory") * kept + bindparam("rise"), rounds_judged=MEMBERS.c.rounds_judged + 1
        )
    )


def _cancel_invitations(db: Connection, role: str, name: str) -> None:
    db.execute(
        lambda: INVITATIONS.delete().where(matching(INVITATIONS, "role", "name", key_sha256=None)), role=role, name=name
    )
