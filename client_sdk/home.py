"""A site's home: the folder with its key, its configuration and its durable state."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import grpc
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ..core.files import private_folder, write
from ..core.inputs import read_pem, read_text
from ..errors import ConfigError
from ..privacy.pki.signing_keys import parse_public_key, read_signing_key
from ..protos.channel import SERVER_NAME, secure_channel

PIN_ROSTER_KEY = "get the output of 'foedus roster key' from the operator and run 'foedus site pin-roster-key KEY'"


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a member of a federation presents and trusts, all PEM."""

    authority_pem: bytes
    certificate_pem: bytes
    key_pem: bytes = field(repr=False)

    def channel(self, address: str, name: str = SERVER_NAME) -> grpc.aio.Channel:
        """A channel to the server, or to the site whose certificate has another name. The caller closes it."""
        return secure_channel(
            address,
            authority_pem=self.authority_pem,
            key_pem=self.key_pem,
            certificate_pem=self.certificate_pem,
            name=name,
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
        """The Ed25519 key with which this site signs in secure sums; it never leaves this folder either."""
        return self.path / "signing.pem"

    @property
    def roster_key(self) -> Path:
        """The key that signs rosters, in hex: pinned when joining or by the administrator, never by the server."""
        return self.path / "roster-key.pub"

    @property
    def certificate(self) -> Path:
        """The certificate, renewed in place."""
        return self.path / "certificate.pem"

    @property
    def authority(self) -> Path:
        """The federation's authority, pinned when joining."""
        return self.path / "authority.pem"

    @property
    def config(self) -> Path:
        """Where the server is, and which tasks are installed here."""
        return self.path / "site.toml"

    @property
    def policy(self) -> Path:
        """What this site allows."""
        return self.path / "policy.toml"

    @property
    def address(self) -> Path:
        """In an operator's home, which has no ``site.toml``: one line with the server's address."""
        return self.path / "address"

    @property
    def outbox(self) -> Path:
        """Updates on their way to the server."""
        return self.path / "outbox"

    @property
    def sums(self) -> Path:
        """What was said in secure sums."""
        return self.path / "sums"

    @property
    def sum_files(self) -> Path:
        """What is too long to be said in secure sums, or to be kept beside it."""
        return self.sums / "files"

    @property
    def peers(self) -> Path:
        """What is sent to other sites and comes from them, and the keys to which they seal it."""
        return self.path / "peers"

    @property
    def neighbours(self) -> Path:
        """Where the sites can be dialled that this one met last in a gossip run, by name."""
        return self.peers / "neighbours.json"

    @property
    def models(self) -> Path:
        """Models received, by digest."""
        return self.path / "models"

    @property
    def gossip(self) -> Path:
        """This site's own models, of gossip runs."""
        return self.path / "gossip"

    @property
    def checkpoints(self) -> Path:
        """What a task keeps to resume inside a round."""
        return self.path / "checkpoints"

    @property
    def cluster(self) -> Path:
        """Jobs of this machine's ranks while they run, and what ranks that hung were doing."""
        return self.path / "cluster"

    @property
    def merges(self) -> Path:
        """Who merged what: a ledger for each gossip run."""
        return self.path / "merges"

    @property
    def status(self) -> Path:
        """What the running client last said of itself."""
        return self.path / "status.json"

    def create(self) -> None:
        """Make the folders that are missing, for their owner alone.

        Raises:
            StoreError: a folder cannot be made.
        """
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
        """The key with which this site signs; None in a home that has joined without one.

        Raises:
            ConfigError: the file cannot be read, or holds no such key.
        """
        if not self.signing_key.exists():
            return None
        return read_signing_key(self._read(self.signing_key), str(self.signing_key))

    def pinned_roster_key(self) -> bytes | None:
        """The Ed25519 key, 32 bytes, that signs rosters; None if none is pinned.

        Raises:
            ConfigError: the file cannot be read, or holds no such key.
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
                hint=f"confirm the new key with the operator, then delete {self.roster_key} and try again",
            )
        write(self.roster_key, f"{new.hex()}\n")

    def _read(self, path: Path, pem_label: str = "") -> bytes:
        missing = ConfigError(
            f"{self.path} is not enrolled in a federation: there is no {path.name}",
            hint="join with 'foedus site join INVITATION'",
        )
        if pem_label:
            return read_pem(path, pem_label, missing=missing)
        return read_text(path, missing=missing, lossy=True).encode()
