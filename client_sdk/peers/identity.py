"""This site's own card for others: a new one at every start, and a new key on it every week."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...core.clock import Clock
from ...core.files import private_folder, storage_errors, write_private
from ...errors import ConfigError, NotFound
from ...privacy.peers.records import PeerRecord, sign_peer_record
from ...privacy.pki.certificates import read_identity
from ...privacy.secagg.crypto.keys import generate_secret, public_key
from ...privacy.secrets import Secret
from ..home import SiteHome

KEY_SECONDS: Final = 7 * 86_400
KEY_RETENTION_SECONDS: Final = 2 * KEY_SECONDS  # longer than any round, for whoever still has the card before


@dataclass(slots=True)
class PeerIdentity:
    """The card, and the private halves of the keys that were on it lately.

    A key lies in a file named by the incarnation in which it was made, and is gone after two weeks: whoever steals the
    site's keys then cannot open what was sent before.

    Attributes:
        home: where they lie, and the key that signs.
        clock: an incarnation is the time of its start, unless the one before was later.
        address: where this site takes parcels; "" where it does not listen.
    """

    home: SiteHome
    clock: Clock
    address: str = ""
    _card: PeerRecord | None = field(default=None)
    _key_made: int = field(default=0)

    def current(self) -> PeerRecord:
        """The card of the present incarnation.

        Raises:
            ConfigError: this site has no signing key.
            StoreError: its incarnation or its key cannot be kept.
        """
        if self._card is None or self.clock.now() >= self._key_made + KEY_SECONDS:
            self._card = self._issue()
        return self._card

    def private_key(self, exchange_key: bytes) -> Secret:
        """The private half of a key that is, or lately was, on this site's card.

        Raises:
            NotFound: there is none any more.
        """
        for made in self._keys():
            private = self._read(made)
            if public_key(private) == exchange_key:
                return private
        raise NotFound("a parcel is sealed to a key that this site does not have any more")

    def signer(self) -> Ed25519PrivateKey:
        """The key with which this site signs.

        Raises:
            ConfigError: it has none.
        """
        signer = self.home.signer()
        if signer is None:
            raise ConfigError(
                f"{self.home.path} has no signing key, so no other site can know this one",
                hint="join again with a new invitation",
            )
        return signer

    def _issue(self) -> PeerRecord:
        signer = self.signer()
        incarnation = self._next_incarnation()
        made = max(self._keys(), default=0)
        if incarnation >= made + KEY_SECONDS:
            made = incarnation
            write_private(self._folder / str(made), generate_secret().reveal_bytes())
        self._key_made = made
        for old in self._keys():
            if old + KEY_RETENTION_SECONDS <= incarnation:
                (self._folder / str(old)).unlink()
        identity = read_identity(self.home.certificate.read_bytes())
        signing, exchange = signer.public_key().public_bytes_raw(), public_key(self._read(made))
        card = PeerRecord(identity.name, incarnation, self.address, signing, exchange)
        return sign_peer_record(signer, identity.federation, card)

    def _next_incarnation(self) -> int:
        private_folder(self._folder)
        path = self.home.peers / "incarnation"
        with storage_errors(f"reading {path}"):
            before = int(path.read_text()) if path.exists() else 0
        incarnation = max(before + 1, int(self.clock.now()))
        write_private(path, f"{incarnation}\n")
        return incarnation

    @property
    def _folder(self) -> Path:
        return self.home.peers / "keys"

    def _keys(self) -> list[int]:
        return sorted(int(path.name) for path in self._folder.iterdir() if path.name.isdigit())

    def _read(self, made: int) -> Secret:
        path = self._folder / str(made)
        with storage_errors(f"reading {path}"):
            return Secret(path.read_bytes())
