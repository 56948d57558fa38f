"""Files on their way to other sites: sealed once, then sent for as long as it takes, straight or through the relay."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from ...core.files import atomic_write, private_folder, sha256_file, storage_errors, write
from ...core.logs import log_event
from ...errors import ConfigError, FoedusError, NotFound
from ...privacy.peers.envelopes import ExchangeId, MessageHeader, encrypt_file, sign_header
from ...privacy.peers.records import PeerRecord
from ...privacy.pki.certificates import peer_name
from ...protos.v1 import peers_pb2
from ..transport.backoff import Backoff
from ..transport.payload import read_file_chunks
from ..transport.transfer import Connect, ProgressCallback, is_retryable, send
from .identity import PeerIdentity
from .inbox import forget_rounds

log = logging.getLogger(__name__)

DELIVER: Final = "/foedus.v1.PeerExchange/Deliver"


@dataclass(slots=True)
class PeerSender:
    """Sealed files lie in a folder for each exchange until they are delivered, so that a restart goes on with the same.
    Their labels stay until the round is over: what is to be sent once more after a reconnection need not leave again.

    Attributes:
        folder: where.
        own: this site's card.
        relay: the channel to the server, of the moment.
        moved: told of each number of bytes that left.
    """

    folder: Path
    identity: PeerIdentity
    relay: Connect
    on_bytes: ProgressCallback

    async def send(self, exchange: ExchangeId, receiver: PeerRecord, path: Path) -> None:
        """Bring a file to another site, or to the relay.

        Raises:
            FoedusError: trying again would not help.
        """
        label = await asyncio.to_thread(self._labelled, exchange, receiver, path)
        if label is None:
            return
        body = self._body(exchange, receiver.site)
        backoff = Backoff()
        while True:
            if await self._delivered(label, body):
                break
            await asyncio.sleep(backoff.next_seconds())
        body.unlink(missing_ok=True)

    async def send_again(self, exchange: ExchangeId, receiver: PeerRecord, path: Path) -> None:
        """Seal and send anew what was delivered; what is still on its way goes on.

        Raises:
            FoedusError: as ``send``.
        """
        body = self._body(exchange, receiver.site)
        if _label_of(body).exists() and not body.exists():
            _label_of(body).unlink()
            await self.send(exchange, receiver, path)

    def forget(self, run: str, through: int) -> None:
        """The rounds of a run up to one are over."""
        forget_rounds(self.folder / run, through)

    async def _delivered(self, label: MessageHeader, body: Path) -> bool:
        """Try once: straight if the receiver can be dialled, through the relay if not, or if that fails."""
        receiver = label.receiver
        if receiver.address:
            try:
                async with self.identity.home.credentials().channel(
                    receiver.address, peer_name(receiver.site)
                ) as channel:
                    await self._send(lambda: channel, label, body)
                return True
            except NotFound:
                return False  # it has yet to hear of the exchange
            except FoedusError as error:
                if not (is_retryable(error) or isinstance(error, ConfigError)):
                    raise
                log_event(log, "peer_not_reached", peer=receiver.site, address=receiver.address, reason=str(error))
        try:
            await self._send(self.relay, label, body)
        except FoedusError as error:
            if not is_retryable(error):
                raise
            log_event(log, "relay_not_reached", peer=receiver.site, reason=str(error))
            return False
        return True

    async def _send(self, connect: Connect, label: MessageHeader, body: Path) -> None:
        message = peers_pb2.ParcelMessage(label=label.to_bytes())
        await send(connect, DELIVER, message, label.num_sealed_bytes, partial(read_file_chunks, body), self.on_bytes)

    def _labelled(self, exchange: ExchangeId, receiver: PeerRecord, path: Path) -> MessageHeader | None:
        """Seal a file, unless that was done before a restart, and write on it who sends it to whom now; None if it was
        delivered since this site has started."""
        body, me = self._body(exchange, receiver.site), self.identity.current()
        label = _label_before(body, receiver, path)
        if label is not None and not body.exists() and label.sender == me:
            return None
        if label is None or not body.exists() or label.sealed_sha256.hex() != sha256_file(body):
            private_folder(body.parent)
            with (
                storage_errors(f"sealing {path}"),
                path.open("rb") as file,
                atomic_write(body, mode=0o600, durable=False) as out,
            ):
                size = path.stat().st_size
                label = encrypt_file(file, size, out.write, exchange=exchange, sender=me, receiver=receiver)
        label = sign_header(self.identity.signer(), replace(label, sender=me, receiver=receiver))
        write(_label_of(body), label.to_bytes(), durable=False)
        return label

    def _body(self, exchange: ExchangeId, receiver: str) -> Path:
        return self.folder / exchange.run / f"{exchange.round}.{exchange.attempt}" / receiver


def _label_before(body: Path, receiver: PeerRecord, path: Path) -> MessageHeader | None:
    """The label of the same file, if it was sealed to the receiver's key before."""
    if not _label_of(body).exists():
        return None
    label = MessageHeader.from_bytes(_label_of(body).read_bytes())
    same = label.receiver.exchange_key == receiver.exchange_key and label.sha256.hex() == sha256_file(path)
    return label if same else None


def _label_of(body: Path) -> Path:
    return body.with_name(f"{body.name}~label")
