"""The two ways in for parcels: another site brings one, or it is fetched from the relay at the server."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ...core.files import storage_errors
from ...core.logs import log_event
from ...errors import AccessDenied, FoedusError, NotFound
from ...privacy.peers.envelopes import MessageHeader
from ...protos.chunks import ChunkView
from ...protos.incoming import IncomingFiles, PartialFiles, read_label
from ...protos.messages import ParcelTaken, Receipt, SiteMessage
from ...protos.v1 import peers_pb2, transfer_pb2
from ...protos.wire import receipt_to_pb
from ..rounds.download import fetch_share
from ..transport.transfer import Connect
from .inbox import PeerInbox

log = logging.getLogger(__name__)

MAX_WAITING: Final = 256


@dataclass(slots=True)
class PeerReceiver:
    """A parcel that broke off on one way goes on at the same byte on the other.

    Attributes:
        letterbox: where parcels go.
        relay: the channel to the server, of the moment.
        say: sends on the session, or drops the message while there is none; the server asks again.
    """

    inbox: PeerInbox
    relay: Connect
    report: Callable[[SiteMessage], None]
    _incoming: IncomingFiles = field(default_factory=IncomingFiles)
    _unfinished: PartialFiles = field(default_factory=PartialFiles)
    _waiting: dict[bytes, MessageHeader] = field(default_factory=dict)
    _news: asyncio.Event = field(default_factory=asyncio.Event)
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def receive(
        self, site: str, messages: AsyncIterator[ChunkView | peers_pb2.ParcelMessage]
    ) -> AsyncIterator[transfer_pb2.UploadReply]:
        """A site brings a parcel; the replies to it.

        Raises:
            FoedusError: it is refused, before any of it is read where that can be known.
        """
        self.inbox.trust.require_permitted(site)
        label = MessageHeader.from_bytes(await read_label(messages))
        if label.sender.site != site:
            raise AccessDenied(f"{site!r} brings a parcel of {label.sender.site!r}, expected its own")
        self.inbox.validate(label)
        if not self.inbox.has(label):
            partial = self._begin(label)
            async for reply in self._incoming.receive(messages, partial, label.num_sealed_bytes, partial.stem):
                yield reply
            with storage_errors(f"keeping {partial}"):
                partial.replace(partial.with_suffix(""))
            await self._keep(label)
        yield transfer_pb2.UploadReply(receipt=receipt_to_pb(Receipt(True)))

    def enqueue(self, label: bytes) -> None:
        """A parcel lies at the relay; it is fetched when its turn comes."""
        waits = MessageHeader.from_bytes(label)
        while len(self._waiting) >= MAX_WAITING:  # of more an honest server does not tell before some are fetched
            del self._waiting[next(iter(self._waiting))]
        self._waiting[waits.sealed_sha256] = waits
        self.wake()

    def begin_session(self) -> None:
        """The server will say anew what lies at the relay."""
        self._waiting.clear()

    def wake(self) -> None:
        """Whether something that waits can be fetched may have changed."""
        self._news.set()

    async def run(self) -> None:
        """Fetch one parcel after the other from the relay, until cancelled."""
        while True:
            self._news.clear()
            for digest, label in list(self._waiting.items()):
                if await self._fetched(label):
                    self._waiting.pop(digest, None)
            await self._news.wait()

    async def _fetched(self, label: MessageHeader) -> bool:
        """Whether a parcel need not wait any longer: it is here, or refused."""
        digest, box = label.sealed_sha256.hex(), self.inbox
        try:
            box.validate(label)
            if not box.has(label):
                await fetch_share(self._begin(label).parent, self.relay, digest, label.num_sealed_bytes)
                await self._keep(label)
            self.report(ParcelTaken(digest))
        except NotFound as error:
            if not self.inbox.knows(label.exchange):
                return False
            self._refuse(label, error)
        except FoedusError as error:
            self._refuse(label, error)
        except Exception as error:  # noqa: BLE001  (nothing that others send may end this site)
            log_event(log, "parcel_failed", logging.ERROR, error, exchange=str(label.exchange))
            self._refuse(label, FoedusError(f"{type(error).__name__}; this site's log says why"))
        return True

    def _begin(self, label: MessageHeader) -> Path:
        partial = self.inbox.exchange_folder(label.exchange) / f"{label.sealed_sha256.hex()}.part"
        return self._unfinished.begin((label.exchange, label.sender.site), partial)

    def _refuse(self, label: MessageHeader, error: FoedusError) -> None:
        log_event(log, "parcel_refused", logging.WARNING, error, peer=label.sender.site, exchange=str(label.exchange))
        self.report(ParcelTaken(label.sealed_sha256.hex(), error.code, str(error)))

    async def _keep(self, label: MessageHeader) -> None:
        """Open what is here whole, and tell who waits for it; it may have come on the other way meanwhile."""
        async with self._turn:
            if not self.inbox.has(label):
                self.inbox.arrivals.add(await asyncio.to_thread(self.inbox.decrypt, label))
