"""A site's home: the folder with its key, its configuration and its durable state."""

from __future__ import annotations

import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...core.files import private_folder, storage_errors, write
from ...core.inputs import read_pem, read_text
from ...errors import ConfigError
from ...models.modelfile import STORE_NAME
from ...privacy.pki.certificates import SERVER_NAME
from ...privacy.pki.signing_keys import parse_public_key, read_signing_key

if TYPE_CHECKING:  # workers use a home too, and must not import gRPC, because a task may fork
    import grpc

    from ...protos.locator import ServerLocator

PIN_ROSTER_KEY = (
    "get the output of 'foedus roster key' from the federation administrator and run 'foedus site pin-roster-key KEY'"
)


@dataclass(frozen=True, slots=True)
class Credentials:
    """A member's mutual TLS credentials, in PEM format."""

    authority_pem: bytes
    certificate_pem: bytes
    key_pem: bytes = field(repr=False)

    def channel(
        self, address: str, name: str = SERVER_NAME, *, call_credentials: grpc.CallCredentials | None = None
    ) -> grpc.aio.Channel:
        """Open a channel to the server, or to the peer with the certificate name ``name``. The caller closes it."""
        from ...protos.channel import secure_channel

        return secure_channel(
            address,
            authority_pem=self.authority_pem,
            key_pem=self.key_pem,
            certificate_pem=self.certificate_pem,
            name=name,
            call_credentials=call_credentials,
        )


@dataclass(frozen=True, slots=True)
class SiteHome:
    """The paths of one site (or operator) on this machine."""

    path: Path

    @property
    def key(self) -> Path:
        """The private key; it never leaves this folder."""
        return self.path / "key.pem"

    @property
    def signing_key(self) -> Path:
        """The Ed25519 private key that signs protocol messages; it never leaves this folder."""
        return self.path / "signing.pem"

    @property
    def roster_key(self) -> Path:
        """The operator's public key, in hex, which verifies the roster (list of sites). The server cannot change it."""
        return self.path / "roster-key.pub"

    @property
    def submitters(self) -> Path:
        """The newest list of submitters that the site has seen, signed with the roster key."""
        return self.path / "submitters"

    @property
    def definitions(self) -> Path:
        """The column definitions from data dictionaries that the site has checked its tables against."""
        return self.path / "definitions.json"

    @property
    def simulated(self) -> Path:
        """An empty file that marks a site of a local federation, whose budget is only a trial."""
        return self.path / "simulated"

    @property
    def certificate(self) -> Path:
        """The certificate, renewed in place."""
        return self.path / "certificate.pem"

    @property
    def authority(self) -> Path:
        """The federation's CA certificate, pinned when joining."""
        return self.path / "authority.pem"

    @property
    def config(self) -> Path:
        """The site's settings."""
        return self.path / "site.toml"

    @property
    def policy(self) -> Path:
        """The site's policy."""
        return self.path / "policy.toml"

    @property
    def address(self) -> Path:
        """The file with the server's address in an operator's home, which has no ``site.toml``."""
        return self.path / "address"

    @property
    def other_addresses(self) -> Path:
        """The addresses of the server's standbys, as last reported by the server."""
        return self.path / "other-addresses"

    def locate(self, address: str, credentials: Credentials | None = None) -> ServerLocator:
        """Return a locator of the active server, given the configured address.

        By default it uses the home's latest credentials, and stores the addresses that the server reports.
        """
        from ...protos.locator import ServerLocator, read_addresses

        return ServerLocator(
            address,
            lambda target: (credentials or self.credentials()).channel(target),
            read_addresses(self.other_addresses),
            None if credentials else self.other_addresses,
        )

    @property
    def outbox(self) -> Path:
        """Updates waiting for delivery or release."""
        return self.path / "outbox"

    @property
    def layouts(self) -> Path:
        """Layouts of the updates in the outbox."""
        return self.outbox / "layouts"

    @property
    def contributions(self) -> Path:
        """Secret-shared updates on their way to a committee."""
        return self.outbox / "contributions"

    @property
    def labels(self) -> Path:
        """The class names of runs, and the lists of names that the site has compared with its own."""
        return self.path / "labels"

    @property
    def splits(self) -> Path:
        """Digests of training records by run, which show whether one is held out later."""
        return self.path / "splits"

    @property
    def sums(self) -> Path:
        """Secure aggregation state."""
        return self.path / "sums"

    @property
    def residuals(self) -> Path:
        """Rounding errors of masked updates, which error feedback adds to the next ones."""
        return self.sums / "residuals"

    @property
    def peers(self) -> Path:
        """Messages to and from other sites, and their encryption keys."""
        return self.path / "peers"

    @property
    def committee_uploads(self) -> Path:
        """Secret-shared updates that this site has downloaded as a committee member."""
        return self.path / "committee" / "uploads"

    @property
    def committee_keys(self) -> Path:
        """Folder of the private exchange keys with which the site serves in open committee rounds."""
        return self.peers / "committee-keys"

    @property
    def committee_locks(self) -> Path:
        """The inputs on which this site has computed as a committee member."""
        return self.path / "committee" / "locks"

    @property
    def neighbours(self) -> Path:
        """The addresses of the latest gossip neighbours, by name."""
        return self.peers / "neighbours.json"

    @property
    def models(self) -> Path:
        """Models received, by digest."""
        return self.path / "models"

    @property
    def decrypted(self) -> Path:
        """The folder with the latest decrypted models of homomorphic runs."""
        return self.path / "decrypted"

    @property
    def run_keys(self) -> Path:
        """The folder with the keys of homomorphic runs."""
        return self.path / "run-keys"

    @property
    def broadcasts(self) -> Path:
        """Folder of the latest vectors that an algorithm's server half has sent with a model."""
        return self.path / "broadcasts"

    @property
    def bases(self) -> Path:
        """The frozen bases of the received models."""
        return self.models / STORE_NAME

    @property
    def gossip(self) -> Path:
        """This site's models in gossip runs."""
        return self.path / "gossip"

    @property
    def received(self) -> Path:
        """The first and the latest model of recent runs, and the results of adapting them."""
        return self.path / "received-models"

    @property
    def personal(self) -> Path:
        """The latest global model of each personalised run."""
        return self.path / "personal"

    @property
    def checkpoints(self) -> Path:
        """Checkpoints for resuming within a round."""
        return self.path / "checkpoints"

    @property
    def state(self) -> Path:
        """Tensors that the site keeps between rounds, such as control variates and personal weights."""
        return self.path / "state"

    @property
    def cluster(self) -> Path:
        """Running cluster jobs, and diagnostics of ranks that hung."""
        return self.path / "cluster"

    @property
    def merges(self) -> Path:
        """One signed log of sent and merged models (merge ledger) per gossip run."""
        return self.path / "merges"

    @property
    def studies(self) -> Path:
        """The hash-chained record of studies, of decisions about them and of everything that was sent."""
        return self.path / "studies" / "record"

    @property
    def surveys(self) -> Path:
        """The folder with what each task's data showed when the site approved it."""
        return self.path / "surveys"

    @property
    def ledger_gap(self) -> Path:
        """The server's state of the privacy ledger, while the site cannot catch up with it by itself."""
        return self.path / "ledger-gap"

    @property
    def status(self) -> Path:
        """The status that the running site last wrote."""
        return self.path / "status.json"

    @property
    def gpu(self) -> Path:
        """A file that exists once a task has had a GPU."""
        return self.path / "had-gpu"

    @property
    def failure(self) -> Path:
        """The reason why the site's service is not running."""
        return self.path / "failure.json"

    @property
    def doctor(self) -> Path:
        """The requests of ``foedus site doctor`` to the running site, and its replies."""
        return self.path / ".doctor"

    @property
    def scratch(self) -> Path:
        """Files on their way to or from a worker process. The site empties this folder when it starts."""
        return self.outbox / "scratch"

    @contextmanager
    def open_scratch(self) -> Iterator[Path]:
        """Create a folder in ``scratch`` that is deleted after the block."""
        with storage_errors(f"writing to {self.scratch}"):
            folder = Path(tempfile.mkdtemp(dir=private_folder(self.scratch)))
        try:
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    @contextmanager
    def open_scratch_file(self) -> Iterator[Path]:
        """Yield an unused path in ``scratch``. Files named after it, even temporary ones, are then deleted."""
        path = private_folder(self.scratch) / secrets.token_hex(8)
        try:
            yield path
        finally:
            with suppress(OSError):
                for leftover in list(self.scratch.glob(f"*{path.name}*")):
                    leftover.unlink(missing_ok=True)

    def create(self) -> None:
        """Create missing folders with owner-only permissions."""
        for folder in (self.path, self.outbox, self.models, self.checkpoints):
            private_folder(folder)

    def credentials(self) -> Credentials:
        """Read authority, certificate and key.

        Raises:
            ConfigError: this home has not been enrolled, or a file cannot be read.
        """
        return Credentials(
            self._read(self.authority, "CERTIFICATE"),
            self._read(self.certificate, "CERTIFICATE"),
            self._read(self.key, "PRIVATE KEY"),
        )

    def signer(self) -> Ed25519PrivateKey | None:
        """Read the signing key; return None if the site joined without one.

        Raises:
            ConfigError: the file cannot be read, or is not a valid key.
        """
        if not self.signing_key.exists():
            return None
        return read_signing_key(self._read(self.signing_key), str(self.signing_key))

    def pinned_roster_key(self) -> bytes | None:
        """Read the pinned 32-byte Ed25519 roster key; return None if there is none.

        Raises:
            ConfigError: the file cannot be read, or is not a valid key.
        """
        if not self.roster_key.exists():
            return None
        return parse_public_key(self._read(self.roster_key).decode(errors="replace").strip(), str(self.roster_key))

    def pin_roster_key(self, key: str) -> None:
        """Pin the operator's public roster key, given in hex. Pinning the same key again does nothing.

        Raises:
            ConfigError: the home is not enrolled, the text is not a key, or another key is pinned.
        """
        self.credentials()
        new, pinned = parse_public_key(key.strip().lower(), "the roster key"), self.pinned_roster_key()
        if pinned is not None and pinned != new:
            raise ConfigError(
                f"{self.path} has pinned another roster key, {pinned.hex()}",
                hint=f"confirm the new key with the federation administrator, "
                f"then delete {self.roster_key} and try again",
            )
        write(self.roster_key, f"{new.hex()}\n")

    def _read(self, path: Path, pem_label: str = "") -> bytes:
        missing = ConfigError(
            f"{self.path} is not enrolled in a federation: there is no {path.name}",
            hint="join with 'foedus site join INVITATION', or pass --home with the folder that you joined in",
        )
        if pem_label:
            return read_pem(path, pem_label, missing=missing)
        return read_text(path, missing=missing, lossy=True).encode()
