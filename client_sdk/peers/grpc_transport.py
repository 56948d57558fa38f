"""A site's post over the network: parcels go straight to sites that listen, and otherwise through the relay."""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from ...core.clock import Clock
from ...core.configuration import load
from ...core.files import write
from ...core.logs import log_event
from ...errors import FoedusError
from ...privacy.peers.envelopes import ExchangeId
from ...privacy.peers.records import PeerRecord
from ...privacy.secrets import Secret
from ...protos.messages import ParcelWaits, PublishedRoster, SiteMessage
from ..config import PeerSettings
from ..home import SiteHome
from ..policy import Policy
from ..secagg.store import SecAggStore
from ..transport.transfer import Connect, ProgressCallback
from .identity import PeerIdentity
from .inbox import ExpectedSenders, PeerInbox
from .listener import serve_peers
from .receiver import PeerReceiver
from .sender import PeerSender
from .transport import Arrival
from .trust import PeerVerifier

log = logging.getLogger(__name__)


@dataclass(slots=True)
class GrpcPeerTransport:
    """One site's ``Post``.

    Args:
        home: where keys, policy and parcels are.
        place: where this site listens; None if it only dials out.
        store: which rosters it has seen.
        clock: for the incarnation.
        connect: the channel to the server, of the moment.
        say: sends on the session.
        moved: told of each number of bytes that left.

    Attributes:
        port: the one that was bound; 0 where it does not listen.
    """

    home: SiteHome
    settings: PeerSettings | None
    store: SecAggStore
    clock: Clock
    connect: Connect
    report: Callable[[SiteMessage], None]
    on_bytes: ProgressCallback
    port: int = field(default=0, init=False)
    _neighbours: dict[str, str] | None = field(default=None, init=False)
    _own: PeerIdentity = field(init=False)
    _trust: PeerVerifier = field(init=False)
    _letterbox: PeerInbox = field(init=False)
    _reception: PeerReceiver = field(init=False)
    _outgoing: PeerSender = field(init=False)

    def __post_init__(self) -> None:
        self._own = PeerIdentity(self.home, self.clock)
        self._trust = PeerVerifier(self.home, self.store)
        self._letterbox = PeerInbox(self.home.peers / "in", self._own, self._trust)
        self._reception = PeerReceiver(self._letterbox, self.connect, self.report)
        self._outgoing = PeerSender(self.home.peers / "out", self._own, self.connect, self.on_bytes)

    @property
    def record(self) -> PeerRecord:
        """What other sites must know of this one."""
        return self._own.current()

    def private_key(self, exchange_key: bytes) -> Secret:
        """The half that no other site knows of a key on this site's card, or on one of its last."""
        return self._own.private_key(exchange_key)

    def begin_session(self) -> bytes:
        """The card for the server to pass on; none where the policy lets this site exchange models with nobody.

        What lies at the relay is told anew.
        """
        self._reception.begin_session()
        try:
            if not load(Policy, self.home.policy).peers:
                return b""
            self._trust.pinned_key()
            return self.record.to_bytes()
        except FoedusError as error:
            log_event(log, "no_peer_card", logging.WARNING, error)
            return b""

    def expect(self, exchange: ExchangeId, members: Mapping[str, PeerRecord], max_bytes: int) -> frozenset[str]:
        """As ``Post``."""
        others = {site: card for site, card in members.items() if card.signing_key != self.record.signing_key}
        trusted = self._trust.filter_trusted(others) | (members.keys() - others.keys())
        self._note({site: others[site].address for site in others.keys() & trusted if others[site].address})
        self._letterbox.expect(exchange, ExpectedSenders({site: members[site] for site in trusted}, max_bytes))
        self._reception.wake()
        return trusted

    def _note(self, addresses: dict[str, str]) -> None:
        """Keep for the doctor where others can be dialled."""
        if addresses != self._neighbours:
            write(self.home.neighbours, json.dumps(addresses), durable=False)
            self._neighbours = addresses

    async def send(self, exchange: ExchangeId, receiver: str, path: Path) -> None:
        """As ``Post``."""
        await self._outgoing.send(exchange, self._receiver(exchange, receiver), path)

    async def send_again(self, exchange: ExchangeId, receiver: str, path: Path) -> None:
        """As ``Post``."""
        await self._outgoing.send_again(exchange, self._receiver(exchange, receiver), path)

    def arrived(self, exchange: ExchangeId) -> tuple[Arrival, ...]:
        """As ``Post``."""
        return self._letterbox.arrivals.get(exchange)

    def arrivals(self, exchange: ExchangeId) -> AsyncIterator[Arrival]:
        """As ``Post``."""
        return self._letterbox.arrivals.follow(exchange)

    def forget(self, run: str, through: int) -> None:
        """As ``Post``."""
        self._letterbox.forget(run, through)
        self._outgoing.forget(run, through)
        self._reception.wake()

    def handle(self, message: ParcelWaits | PublishedRoster) -> None:
        """Take what the server says of other sites.

        Raises:
            ProtocolError: it cannot be read.
        """
        if isinstance(message, ParcelWaits):
            self._reception.enqueue(message.label)
            return
        try:
            self._trust.update_roster(message.signed)
        except FoedusError as error:
            log_event(log, "roster_refused", logging.WARNING, error)

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Listen, if this site does, until the block ends.

        Raises:
            ConfigError: the address cannot be listened on.
        """
        if self.settings is None:
            yield
            return
        async with serve_peers(self.home, self.settings.listen, self._reception) as self.port:
            host = self.settings.listen.rpartition(":")[0]
            self._own.address = self.settings.address or f"{host}:{self.port}"
            yield

    async def run(self) -> None:
        """Fetch what lies at the relay for this site, until cancelled."""
        await self._reception.run()

    def _receiver(self, exchange: ExchangeId, site: str) -> PeerRecord:
        card = self._letterbox.member(exchange, site)
        self._trust.verify(card)  # the policy may have changed
        return card
