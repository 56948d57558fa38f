"""What comes from other sites: checked by its label before it is taken, opened, and kept until its round is over."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ...core.files import atomic_write, private_folder, storage_errors, write
from ...errors import AccessDenied, MessageTooLarge, NotFound, StaleRound
from ...privacy.peers.envelopes import ExchangeId, MessageHeader, decrypt_file
from ...privacy.peers.records import PeerRecord
from .identity import PeerIdentity
from .transport import Arrival, Arrivals
from .trust import PeerVerifier


@dataclass(frozen=True, slots=True)
class ExpectedSenders:
    """Whose parcels may come in an exchange, and how long one may be."""

    members: Mapping[str, PeerRecord]
    max_bytes: int


@dataclass(slots=True)
class PeerInbox:
    """Parcels lie in a folder for each exchange: ``SENDER`` is the file as it was sent, ``SENDER~label`` what was
    written on it, and what is still sealed is named by its digest."""

    folder: Path
    identity: PeerIdentity
    trust: PeerVerifier
    arrivals: Arrivals = field(default_factory=Arrivals)
    _expected: dict[ExchangeId, ExpectedSenders] = field(default_factory=dict)

    def expect(self, exchange: ExchangeId, expected: ExpectedSenders) -> None:
        """Take parcels of an exchange from now on; those that came before a restart are there at once."""
        self._expected[exchange] = expected
        folder = private_folder(self.exchange_folder(exchange))
        for label in sorted(folder.glob("*~label")):
            path = folder / label.name.removesuffix("~label")
            if path.exists():
                self.arrivals.add(_arrival(MessageHeader.from_bytes(label.read_bytes()), path))

    def knows(self, exchange: ExchangeId) -> bool:
        """Whether an exchange is under way here, or was."""
        return exchange in self._expected or self.arrivals.is_over(exchange)

    def member(self, exchange: ExchangeId, site: str) -> PeerRecord:
        """The card of a site that takes part in an exchange.

        Raises:
            StaleRound: the exchange is over.
            NotFound: this site has not heard of it yet.
            AccessDenied: that site is not in it, or is not to be dealt with.
        """
        if self.arrivals.is_over(exchange):
            raise StaleRound(f"{exchange} is over")
        expected = self._expected.get(exchange)
        if expected is None:
            raise NotFound(f"this site has not heard of {exchange} yet", hint="try again")
        card = expected.members.get(site)
        if card is None:
            raise AccessDenied(
                f"{site!r:.80} does not exchange models with this site in {exchange}",
                hint="it must be in the round, on the roster, and named under [peers] in the policy.toml of both",
            )
        return card

    def validate(self, label: MessageHeader) -> None:
        """Let a parcel come in.

        Raises:
            StaleRound: its exchange is over, or its sender has started again since: then it sends once more.
            AccessDenied: its sender is not who it says, or it is for somebody else.
            SiteVeto: the policy does not allow its sender.
            MessageTooLarge: it is longer than the exchange allows.
            NotFound: as ``member``, and where this site has lost the key to which it is sealed.
        """
        sender, card = label.sender, self.member(label.exchange, label.sender.site)
        self.trust.verify(sender)
        label.require_signed()
        if sender.signing_key != card.signing_key:
            raise AccessDenied(f"{sender.site!r} signs with another key than the one on its card for {label.exchange}")
        mine = self.identity.current()
        if (label.receiver.site, label.receiver.signing_key) != (mine.site, mine.signing_key):
            raise AccessDenied(f"a parcel for {label.receiver.site!r:.80} was brought to {mine.site!r}")
        if sender.incarnation < card.incarnation:
            raise StaleRound(
                f"{sender.site!r} has started again since it signed this: incarnation {sender.incarnation}, "
                f"now {card.incarnation}"
            )
        largest = self._expected[label.exchange].max_bytes
        if label.num_bytes > largest:
            raise MessageTooLarge(
                f"a parcel of {sender.site!r} has {label.num_bytes} bytes, at most {largest} are taken"
            )
        self.identity.private_key(label.receiver.exchange_key)

    def has(self, label: MessageHeader) -> bool:
        """Whether something of that sender has come in that exchange; what comes later changes nothing."""
        return any(arrival.sender == label.sender.site for arrival in self.arrivals.get(label.exchange))

    def exchange_folder(self, exchange: ExchangeId) -> Path:
        """Where parcels of an exchange are gathered, each in a file named by the digest of what is sealed."""
        return self.folder / exchange.run / f"{exchange.round}.{exchange.attempt}"

    def decrypt(self, label: MessageHeader) -> Arrival:
        """Open a parcel that is here whole; it is on the disk when this returns.

        Raises:
            CorruptTransfer: it is not what its label says.
            StoreError: it cannot be kept.
        """
        folder = self.exchange_folder(label.exchange)
        path, sealed = folder / label.sender.site, folder / label.sealed_sha256.hex()
        write(folder / f"{label.sender.site}~label", label.to_bytes())
        try:
            with storage_errors(f"opening {sealed}"), sealed.open("rb") as file, atomic_write(path, mode=0o600) as out:
                decrypt_file(label, file, self.identity.private_key(label.receiver.exchange_key), out.write)
        finally:
            sealed.unlink(missing_ok=True)
        return _arrival(label, path)

    def forget(self, run: str, through: int) -> None:
        """The rounds of a run up to one are over."""
        self.arrivals.forget(run, through)
        for exchange in [exchange for exchange in self._expected if self.arrivals.is_over(exchange)]:
            del self._expected[exchange]
        forget_rounds(self.folder / run, through)


def forget_rounds(folder: Path, through: int) -> None:
    """Remove what lies in a run's folder for its rounds up to one."""
    if folder.exists():
        for path in folder.iterdir():
            if int(path.name.partition(".")[0]) <= through:
                shutil.rmtree(path, ignore_errors=True)
        with suppress(OSError):  # others are left
            folder.rmdir()


def _arrival(label: MessageHeader, path: Path) -> Arrival:
    return Arrival(label.exchange, label.sender.site, label.sha256.hex(), path)
