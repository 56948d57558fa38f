"""The two ways in for parcels: another site brings one, or it is fetched from the relay at the server."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ...core.files import storing
from ...core.logs import log_event
from ...errors import AccessDenied, FoedusError, NotFound
from ...privacy.peers.envelopes import Label
from ...protos.chunks import Piece
from ...protos.incoming import IncomingFiles, Unfinished, label_of
from ...protos.messages import ParcelTaken, Receipt, SiteMessage
from ...protos.v1 import peers_pb2, transfer_pb2
from ...protos.wire import receipt_to_pb
from ..rounds.download import fetch_box
from ..transport.transfer import Connect
from .inbox import Letterbox

log = logging.getLogger(__name__)

MAX_WAITING: Final = 256


@dataclass(slots=True)
class Reception:
    """A parcel that broke off on one way goes on at the same byte on the other.

    Attributes:
        letterbox: where parcels go.
        relay: the channel to the server, of the moment.
        say: sends on the session, or drops the message while there is none; the server asks again.
    """

    letterbox: Letterbox
    relay: Connect
    say: Callable[[SiteMessage], None]
    _incoming: IncomingFiles = field(default_factory=IncomingFiles)
    _unfinished: Unfinished = field(default_factory=Unfinished)
    _waiting: dict[bytes, Label] = field(default_factory=dict)
    _news: asyncio.Event = field(default_factory=asyncio.Event)
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def take(
        self, site: str, messages: AsyncIterator[Piece | peers_pb2.ParcelMessage]
    ) -> AsyncIterator[transfer_pb2.UploadReply]:
        """A site brings a parcel; the replies to it.

        Raises:
            FoedusError: it is refused, before any of it is read where that can be known.
        """
        self.letterbox.trust.require_permitted(site)
        label = Label.from_bytes(await label_of(messages))
        if label.sender.site != site:
            raise AccessDenied(f"{site!r} brings a parcel of {label.sender.site!r}, expected its own")
        self.letterbox.require(label)
        if not self.letterbox.has(label):
            partial = self._begin(label)
            async for reply in self._incoming.receive(messages, partial, label.num_sealed_bytes, partial.stem):
                yield reply
            with storing(f"keeping {partial}"):
                partial.replace(partial.with_suffix(""))
            await self._keep(label)
        yield transfer_pb2.UploadReply(receipt=receipt_to_pb(Receipt(True)))

    def hear(self, label: bytes) -> None:
        """A parcel lies at the relay; it is fetched when its turn comes."""
        waits = Label.from_bytes(label)
        while len(self._waiting) >= MAX_WAITING:  # of more an honest server does not tell before some are fetched
            del self._waiting[next(iter(self._waiting))]
        self._waiting[waits.sealed_sha256] = waits
        self.look()

    def begin_session(self) -> None:
        """The server will say anew what lies at the relay."""
        self._waiting.clear()

    def look(self) -> None:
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

    async def _fetched(self, label: Label) -> bool:
        """Whether a parcel need not wait any longer: it is here, or refused."""
        digest, box = label.sealed_sha256.hex(), self.letterbox
        try:
            box.require(label)
            if not box.has(label):
                await fetch_box(self._begin(label).parent, self.relay, digest, label.num_sealed_bytes)
                await self._keep(label)
            self.say(ParcelTaken(digest))
        except NotFound as error:
            if not self.letterbox.knows(label.exchange):
                return False
            self._refuse(label, error)
        except FoedusError as error:
            self._refuse(label, error)
        except Exception as error:  # noqa: BLE001  (nothing that others send may end this site)
            log_event(log, "parcel_failed", logging.ERROR, error, exchange=str(label.exchange))
            self._refuse(label, FoedusError(f"{type(error).__name__}; this site's log says why"))
        return True

    def _begin(self, label: Label) -> Path:
        partial = self.letterbox.sealed(label.exchange) / f"{label.sealed_sha256.hex()}.part"
        return self._unfinished.begin((label.exchange, label.sender.site), partial)

    def _refuse(self, label: Label, error: FoedusError) -> None:
        log_event(log, "parcel_refused", logging.WARNING, error, peer=label.sender.site, exchange=str(label.exchange))
        self.say(ParcelTaken(label.sealed_sha256.hex(), error.code, str(error)))

    async def _keep(self, label: Label) -> None:
        """Open what is here whole, and tell who waits for it; it may have come on the other way meanwhile."""
        async with self._turn:
            if not self.letterbox.has(label):
                self.letterbox.arrivals.add(await asyncio.to_thread(self.letterbox.open, label))
