"""The submitter's side of homomorphic runs: creating a run's key, sealing it to the sites, and decrypting models."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from ...core.files import atomic_write
from ...core.inputs import read_text
from ...errors import ConfigError, Corrupt, NotFound, SecureSumFailed
from ...models.modelfile import Model, ModelFile
from ...privacy.homomorphic.cipher import require_installed
from ...privacy.homomorphic.files import EncryptedHeader
from ...privacy.homomorphic.key_holder import decrypt_model
from ...privacy.homomorphic.key_store import KeyStore
from ...privacy.homomorphic.sealing import SealedKey, seal_key
from ...privacy.pki.certificates import key_sha256, read_identity
from ...privacy.pki.signing_keys import parse_public_key, read_signing_key
from ...privacy.secagg.crypto.keys import generate_secret
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secrets import Secret
from ...privacy.submitters.roster import SubmitterRoster
from ...protos.v1 import operations_pb2
from ...protos.v1.operations_pb2_grpc import OperationsStub
from .credentials import OperatorHome

_NEEDS = 'protection "homomorphic" needs'


async def create_run_key(
    home: OperatorHome, stub: OperationsStub, run: str, admits: Callable[[str], bool]
) -> SealedKey:
    """Create and store a run's key, and seal it to the roster's sites that ``admits`` accepts.

    Raises:
        ConfigError: TenSEAL is missing, the roster cannot be verified, or sites would not verify this operator.
    """
    require_installed()
    key = generate_secret()
    sealed = seal_key(key, run, await _list_receivers(home, stub, admits))
    KeyStore(home.run_keys).add(run, key)
    return sealed


async def share_run_key(home: OperatorHome, stub: OperationsStub, run: str, admits: Callable[[str], bool]) -> SealedKey:
    """Seal a run's key to further sites. Raises like ``create_run_key``, and NotFound without the key."""
    return seal_key(require_run_key(home, run), run, await _list_receivers(home, stub, admits))


def has_run_key(home: OperatorHome, run: str) -> bool:
    """Return whether this operator holds a run's key."""
    return KeyStore(home.run_keys).locate(run).exists()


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


async def _list_receivers(home: OperatorHome, stub: OperationsStub, admits: Callable[[str], bool]) -> list[bytes]:
    """The server names the sites, but it can choose only among the keys of a verified roster."""
    identity, roster_key = read_identity(home.read_certificate()), _read_roster_key(home)
    reply = await stub.ShowRoster(operations_pb2.ShowRosterRequest())
    if not reply.signed:
        raise ConfigError(f"{_NEEDS} a roster of the sites", hint="run 'foedus roster sign'")
    try:
        roster = Roster.from_bytes(reply.signed)
        roster.verify(roster_key, federation=identity.federation, at_least=0)
    except SecureSumFailed:
        raise ConfigError(
            f"the server's roster is not signed by the roster key {roster_key.hex()}", hint="see 'foedus roster show'"
        ) from None
    submitters = SubmitterRoster.from_bytes(reply.submitters).keys if reply.submitters else {}
    if submitters.get(identity.name) != key_sha256(home.read_key()):
        raise ConfigError(
            f"{_NEEDS} a submitter whom the sites can verify, but the roster does not list {identity.name}",
            hint="join as an invited operator ('foedus server invite NAME --role researcher') and sign the roster "
            "again. The first operator's key was made on the server, which could then replace the run's key. "
            'For foedus.local_federation, list "homomorphic" in policy={"protections": [...]}',
        )
    members = (await stub.ListSites(operations_pb2.ListSitesRequest())).sites
    sites = [one for one in members if (one.role, one.state) == ("site", "active") and not one.without_data]
    return [one.signing_key for one in sites if admits(one.name) and one.signing_key in roster.public_keys]


def _read_roster_key(home: OperatorHome) -> bytes:
    """Return the public roster key, from the operator's pin or else from the private key."""
    if home.pinned_roster_key.exists():
        return parse_public_key(read_text(home.pinned_roster_key).strip(), str(home.pinned_roster_key))
    path = Path(os.environ.get("FOEDUS_ROSTER_KEY") or home.roster_key)
    missing = ConfigError(
        f"{_NEEDS} the public roster key, or the server could receive the run's key by inventing a site",
        hint="run 'foedus roster pin KEY' with the key that 'foedus roster key' prints for the administrator",
    )
    private = read_signing_key(read_text(path, missing=missing, lossy=True).encode(), str(path))
    return private.public_key().public_bytes_raw()
