"""The server's keys and peer record as a committee member.

Its signing key derives from the CA key, so it is part of every backup and is never rotated.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...core.clock import Clock, SystemClock
from ...core.inputs import read_pem
from ...errors import NotFound
from ...privacy.committee.member.exchange_keys import ExchangeKeys
from ...privacy.peers.records import SERVER_NAME, PeerRecord, sign_peer_record
from ...privacy.secrets import Secret
from ..config import ServerHome
from ..storage.objects.files import StateFiles


class _ServerKeys(ExchangeKeys):
    """Exchange keys that a standby inherits. Each file holds a random salt, which is useless without the CA key."""

    def __init__(self, home: ServerHome, clock: Clock, files: StateFiles) -> None:
        self._home, self._files = home, files
        super().__init__(home.committee_keys, clock)

    def _derive(self, content: bytes) -> Secret:
        return Secret(_derive_key(self._home, b"exchange\0" + content))

    def _write(self, path: Path, content: bytes) -> None:
        super()._write(path, content)
        self._files.save_small(path)

    def _delete(self, paths: Collection[Path]) -> None:
        self._files.release(paths)
        self._files.after_flush(partial(super()._delete, paths))  # a crash before that could reopen their round


@dataclass(frozen=True)
class ServerIdentity:
    """The signing key, which is derived from the certificate authority's, and the exchange keys of open rounds.

    Every home and every backup contains the CA key, so a restore never invalidates a signed committee. Backups omit the
    exchange keys.
    """

    home: ServerHome
    federation: str
    clock: Clock = SystemClock()  # noqa: RUF009  (it has no state)
    files: StateFiles | None = None

    @cached_property
    def signer(self) -> Ed25519PrivateKey:
        """The private signing key."""
        return Ed25519PrivateKey.from_private_bytes(_derive_key(self.home, b"signing"))

    @property
    def signing_key(self) -> bytes:
        """The public signing key."""
        return self.signer.public_key().public_bytes_raw()

    @cached_property
    def keys(self) -> ExchangeKeys:
        """The exchange keys."""
        return _ServerKeys(self.home, self.clock, self.files or StateFiles())

    @property
    def record(self) -> PeerRecord:
        """The signed peer record for new rounds. It has no address, because the server relays for itself."""
        key = self.keys.current()
        record = PeerRecord(SERVER_NAME, key.number, "", self.signing_key, key.public)
        return sign_peer_record(self.signer, self.federation, record)

    def private_key(self, exchange_key: bytes) -> Secret:
        """Return the private key for a public one, or raise NotFound if it has been erased."""
        if (private := self.keys.find(exchange_key)) is None:
            raise NotFound("the uploads are encrypted to a key that this server no longer has")
        return private


def _derive_key(home: ServerHome, purpose: bytes) -> bytes:
    authority_key = read_pem(home.authority_key, "PRIVATE KEY").strip()
    return hmac.digest(authority_key, b"foedus/committee/v1/server\0" + purpose, "sha256")
