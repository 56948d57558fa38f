"""The submitter's side of homomorphic runs: creating a run's key, sealing it to the sites, and decrypting models."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from pathlib import Path

from ...core.files import atomic_write
from ...core.inputs import read_text
from ...errors import ConfigError, Corrupt, NotFound, SecureSumFailed
from ...models.modelfile import Model, ModelFile
from ...plan import Cohort
from ...privacy.pki.certificates import key_sha256, read_identity
from ...privacy.pki.signing_keys import read_signing_key
from ...privacy.secagg.crypto.keys import generate_secret
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secrets import Secret
from ...privacy.submitters.key_store import KeyStore
from ...privacy.submitters.members import MemberRoster, Role
from ...privacy.submitters.roster import SubmitterRoster
from ...privacy.submitters.sealed_keys import SealedKey, seal_key
from ...protos.v1 import operations_pb2
from ...server.api.credentials import OperatorHome
from ...server.api.known_members import read_known_members, read_pinned_roster_key, remember_members
from ...server.api.stub import OperationsStub
from .cipher import require_installed
from .files import EncryptedHeader
from .key_holder import decrypt_model

_SIGN_AGAIN = "ask the administrator to review 'foedus roster show' and to sign the roster again"
_NEEDS = 'protection "homomorphic" needs'


async def create_run_key(home: OperatorHome, stub: OperationsStub, run: str, cohort: Cohort) -> SealedKey:
    """Create and store a run's key, and seal it to the roster's sites with data that ``cohort`` admits.

    Raises:
        ConfigError: TenSEAL is missing, the roster cannot be verified, sites would not verify this operator, or the
            run would need a member whose role on the roster is not "site".
    """
    require_installed()
    key = generate_secret()
    sealed = seal_key(key, run, await _list_receivers(home, stub, cohort.admits, cohort.sites))
    KeyStore(home.run_keys).add(run, key)
    return sealed


async def share_run_key(home: OperatorHome, stub: OperationsStub, run: str, sites: Collection[str]) -> SealedKey:
    """Seal a run's key to further sites. Raises like ``create_run_key``, and NotFound without the key."""
    return seal_key(require_run_key(home, run), run, await _list_receivers(home, stub, sites.__contains__, sites))


def require_run_key(home: OperatorHome, run: str) -> Secret:
    """Return a run's key, or raise NotFound."""
    store = KeyStore(home.run_keys)
    if (key := store.find(run)) is None:
        raise NotFound(
            f"run {run} is encrypted, and its key is not in {store.folder}",
            hint=f"use the submitter's machine, or copy {store.locate(run).name} from there",
        )
    return key


def write_decrypted(key: Secret, encrypted: Path, header: EncryptedHeader, initial: ModelFile, path: Path) -> str:
    """Write the decrypted model with the frozen tensors of ``initial``, and return the file's SHA-256."""
    if header.initial_sha256 not in (initial.digest(), initial.round_digest()):
        raise Corrupt("the server has sent another initial model than the one that the sites trained from")
    model = decrypt_model(key, encrypted, header, initial.read_values())
    with atomic_write(path) as file:
        for block in (initial.build_header(), *_list_vectors(model)):
            file.write(block)
        file.writelines(initial.frozen_bytes())
    return ModelFile.open(path).digest()


def _list_vectors(model: Model) -> list[bytes]:
    return [vector.tobytes() for vector in (model.trainable_D, model.buffers_B, model.counters_C)]


async def _list_receivers(
    home: OperatorHome, stub: OperationsStub, admits: Callable[[str], bool], named: Collection[str]
) -> list[bytes]:
    """Return the keys of the admitted sites. The server can remove keys but never add one."""
    roster, members = await _fetch_verified_roster(home, stub)
    reported = await stub.ListSites(operations_pb2.ListSitesRequest())
    sites = [one for one in reported if (one.role, one.state) == ("site", "active") and admits(one.name)]
    sites = [one for one in sites if not one.without_data and one.signing_key in roster.public_keys]
    owners, receivers = {member.signing_key: member for member in members.members}, []
    for site in sites:
        owner = owners[site.signing_key]
        if owner.name != site.name:
            raise ConfigError(
                f"the server presents the key of {owner.name} as that of {site.name!r:.70}",
                hint="compare 'foedus roster show' with 'foedus site status' at both members",
            )
        if owner.role is Role.SITE:
            receivers.append(owner.signing_key)
        elif site.connected or site.name in named:  # the run would ask it for work that it cannot do
            raise ConfigError(
                f'{site.name} has the role "{owner.role}" on the roster, so it cannot receive the run\'s key',
                hint=f"leave it out of the run, or have the administrator run 'foedus roster sign --role "
                f"{site.name}=site' if it has data",
            )
    return receivers


async def _fetch_verified_roster(home: OperatorHome, stub: OperationsStub) -> tuple[Roster, MemberRoster]:
    """Return a roster that lists this operator as a submitter, and its members."""
    identity, roster_key = read_identity(home.read_certificate()), _read_roster_key(home)
    federation = identity.federation
    reply = await stub.ShowRoster(operations_pb2.ShowRosterRequest())
    if not reply.signed:
        raise ConfigError(f"{_NEEDS} a roster of the sites", hint="run 'foedus roster sign'")
    try:
        roster = Roster.from_bytes(reply.signed)
        roster.verify(roster_key, federation=federation, at_least=0)
    except SecureSumFailed:
        raise ConfigError(
            f"the server's roster is not signed by the roster key {roster_key.hex()}", hint="see 'foedus roster show'"
        ) from None
    known = read_known_members(home, roster_key, federation)
    if known is not None and roster.version < known.version:
        raise ConfigError(
            f"the server shows roster {roster.version}, but this user has seen roster {known.version}",
            hint=f"if the server was restored from a backup, run 'foedus roster sign --version {known.version + 1}'",
        )
    submitters = SubmitterRoster.from_bytes(reply.submitters) if reply.submitters else None
    if submitters is None or submitters.keys.get(identity.name) != key_sha256(home.read_key()):
        raise ConfigError(
            f"{_NEEDS} a submitter whom the sites can verify, but the roster does not list {identity.name}",
            hint="join as an invited user ('foedus server invite NAME --role researcher') and sign the roster "
            "again. The first user's key was made on the server, which could then replace the run's key. "
            'For foedus.local_federation, list "homomorphic" in policy={"protections": [...]}',
        )
    if submitters.version != roster.version or not submitters.is_signed_by(roster_key, federation):
        raise ConfigError(f"the list of submitters was not signed with roster {roster.version}", hint=_SIGN_AGAIN)
    if not submitters.has_members:
        raise ConfigError(
            f"roster {roster.version} does not name its members, so the server could choose who receives the run's key",
            hint=_SIGN_AGAIN,
        )
    members = MemberRoster.from_bytes(reply.members) if reply.members else None
    if members is None or not members.describes(roster) or not members.is_signed_by(roster_key, federation):
        raise ConfigError(
            f"the server does not show the names and roles that were signed with roster {roster.version}",
            hint=_SIGN_AGAIN,
        )
    remember_members(home, members, roster_key)
    return roster, members


def _read_roster_key(home: OperatorHome) -> bytes:
    """Return the public roster key, from the operator's pin or else from the private key."""
    pinned = read_pinned_roster_key(home)
    if pinned:
        return pinned
    path = Path(os.environ.get("FOEDUS_ROSTER_KEY") or home.roster_key)
    missing = ConfigError(
        f"{_NEEDS} the public roster key, or the server could receive the run's key by inventing a site",
        hint="run 'foedus roster pin KEY' with the key that 'foedus roster key' prints for the administrator",
    )
    private = read_signing_key(read_text(path, missing=missing, lossy=True).encode(), str(path))
    return private.public_key().public_bytes_raw()
