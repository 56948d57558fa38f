"""The relay, which stores encrypted site-to-site messages until their receivers fetch them.

Most sites accept no inbound connections. The server cannot read the messages, but sees sender, receiver and size.

The wire format calls a message a "parcel", its header a "label" and its ciphertext "sealed".
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from ....core.files import storage_errors, sync_file, sync_folder, write
from ....errors import AccessDenied, DiskFull, MessageTooLarge, RateLimited, StaleRound, StoreError
from ....privacy.peers.envelopes import MessageHeader
from ....protos.chunks import ChunkView
from ....protos.fields import to_pb
from ....protos.incoming import Admit, IncomingFiles, PartialFiles, admit_at_once, read_label
from ....protos.messages import Delivery, ParcelTaken, ParcelWaits, Phase, Receipt, Work
from ....protos.v1 import peers_pb2, transfer_pb2
from ...federation import Federation
from ...rounds.uploads import DISK_RESERVE_BYTES
from ...storage.records import ALIVE

MAX_MODELS_PER_MESSAGE: Final = 2  # size limit in models: sparse indices or masking can double the size
MAX_OVERHEAD_BYTES: Final = 64 << 10  # allowed per message in addition to the models
FETCHED_SUFFIX: Final = ".taken"  # marks a fetched message, because its sender may have missed the receipt
MAX_NOTIFICATIONS: Final = 64  # waiting messages announced to a site at once, to fit its session's send queue


class Relay:
    """Stores each message under its digest, with its header in a ``.label`` file, until its round ends at the latest.

    A round keeps one message per sender and receiver, from the newest attempt.
    """

    def __init__(self, fed: Federation) -> None:
        self._fed = fed
        self._incoming, self._partials = IncomingFiles(), PartialFiles()
        self._stored: dict[str, MessageHeader] = {}
        for path in fed.inbox.folder.glob("*/*/~parcels/*.label"):
            if fed.inbox.files.holds(path.with_suffix("")):
                self._stored[path.stem] = MessageHeader.from_bytes(path.read_bytes())

    async def receive(
        self, site: str, messages: AsyncIterator[ChunkView | peers_pb2.ParcelMessage], admit: Admit = admit_at_once
    ) -> AsyncIterator[transfer_pb2.UploadReply]:
        """Receive a message from ``site`` and yield the replies. The receipt is sent once the message is durable.

        Raises:
            AccessDenied: The message is not signed by ``site``.
            StaleRound: Sender and receiver are not both in the current round.
            MessageTooLarge, RateLimited, DiskFull: A size, count or disk limit is exceeded.
            CorruptTransfer: The content does not match the header.
        """
        header = MessageHeader.from_bytes(await read_label(messages))
        self._validate(site, header)
        path, digest, files = self._path(header), header.sealed_sha256.hex(), self._fed.inbox.files
        if not path.with_suffix(FETCHED_SUFFIX).exists():
            if digest not in self._stored or not files.holds(path):
                partial = self._partials.begin(_link(header), path.with_suffix(".part"))
                async for reply in self._incoming.receive(messages, partial, header.num_sealed_bytes, digest, admit):
                    yield reply
                self._validate(site, header)  # its round may be over by now
                self._fed.metrics.count_bytes("up", header.num_sealed_bytes)
                work = Work(header.exchange.run, header.exchange.round, Phase.TRAIN)
                self._fed.activity.count_upload(site, work, header.num_sealed_bytes)
            await self._store(header)
        yield transfer_pb2.UploadReply(receipt=to_pb(Receipt(True)))

    async def _store(self, header: MessageHeader) -> None:
        """Store and announce a received message. Meanwhile its round may end, or an earlier copy may be fetched."""
        path, files = self._path(header), self._fed.inbox.files

        def is_needed() -> bool:
            self._require_open(header)
            return not path.with_suffix(FETCHED_SUFFIX).exists()

        try:
            await asyncio.to_thread(_persist, path, header.to_bytes())
            async with files.stage(path, path, header.sealed_sha256.hex()) as record:
                if not is_needed():
                    return
                files.save_small(path.with_suffix(".label"))
                record()
        except StoreError:
            if is_needed():
                raise
            return
        self._replace(header)
        if header in self._list_stored(header.receiver.site)[:MAX_NOTIFICATIONS]:
            self._fed.sessions.send(header.receiver.site, ParcelWaits(header.to_bytes()))

    def list_waiting(self, site: str) -> list[ParcelWaits]:
        """Return the first notifications for a connecting site. ``acknowledge`` sends the rest one at a time."""
        return [ParcelWaits(header.to_bytes()) for header in self._list_stored(site)[:MAX_NOTIFICATIONS]]

    def find_file(self, site: str, sealed_sha256: str) -> Path | None:
        """Locate a stored message addressed to ``site``, or return None."""
        header = self._stored.get(sealed_sha256)
        if header is None or header.receiver.site != site or not self._fed.inbox.files.holds(self._path(header)):
            return None
        return self._path(header)

    def get_work(self, sealed_sha256: str) -> Work:
        """Return the round of a stored message."""
        exchange = self._stored[sealed_sha256].exchange
        return Work(exchange.run, exchange.round, Phase.TRAIN)

    def acknowledge(self, site: str, message: ParcelTaken) -> None:
        """Delete a message that its receiver has fetched or refused."""
        if self.find_file(site, message.sealed_sha256) is None:
            return
        header = self._stored[message.sealed_sha256]
        if not message.code:
            with storage_errors("marking a relayed message as fetched"):
                (marker := self._path(header).with_suffix(FETCHED_SUFFIX)).touch()
            self._fed.inbox.files.save_small(marker)
        self._remove(header)
        for next_one in self._list_stored(site)[MAX_NOTIFICATIONS - 1 : MAX_NOTIFICATIONS]:
            self._fed.sessions.send(site, ParcelWaits(next_one.to_bytes()))
        if message.code:
            if message.code != StaleRound.__name__:  # StaleRound means that the sender restarted and will resend
                self._report_failure(header)
            detail = f"from {header.sender.site}: {message.code}: {message.reason}"
            self._fed.feed.publish(
                "parcel_refused", run=header.exchange.run, round=header.exchange.round, site=site, detail=detail
            )

    def _report_failure(self, header: MessageHeader) -> None:
        """Report a refused message as a failed delivery, so that the round does not wait for it."""
        exchange, sender, receiver = header.exchange, header.sender.site, header.receiver.site
        work = Work(exchange.run, exchange.round, Phase.TRAIN)
        self._fed.collector.record_report(receiver, Delivery(work, exchange.attempt, sender, receiver, ""))

    def _validate(self, site: str, header: MessageHeader) -> None:
        fed, exchange, receiver = self._fed, header.exchange, header.receiver.site
        if header.sender.site != site or header.sender.signing_key != fed.registry.signing_keys().get(site):
            raise AccessDenied(f"{site} sent a gossip message that is not signed with its own name and key")
        header.require_signed()
        work = Work(exchange.run, exchange.round, Phase.TRAIN)
        # Unknown runs and other sites' runs give the same error, so that a site cannot discover runs.
        if any(fed.participations.find(work, member) is None for member in (site, receiver)):
            raise StaleRound(f"{site} and {receiver} are not both participants of {work}")
        self._require_open(header)
        model_bytes = fed.blobs.path(fed.runs.find(exchange.run).initial_sha256).stat().st_size
        limit = MAX_MODELS_PER_MESSAGE * model_bytes + MAX_OVERHEAD_BYTES
        if header.num_bytes > limit:
            raise MessageTooLarge(
                f"a gossip message has {header.num_bytes} bytes, at most {limit} are allowed in {work}"
            )
        if header.sealed_sha256.hex() not in self._stored:
            self._require_room(site, header)

    def _require_open(self, header: MessageHeader) -> None:
        work = Work(header.exchange.run, header.exchange.round, Phase.TRAIN)
        last = self._fed.rounds.last(work.run)
        if last is None or last.number != work.round or self._fed.runs.find(work.run).state not in ALIVE:
            raise StaleRound(f"cannot relay the gossip message: {work} is over")

    def _require_room(self, site: str, header: MessageHeader) -> None:
        self._prune()
        limit = self._fed.config.limits.relayed_parcels
        others = [
            stored for stored in self._stored.values() if stored.sender.site == site and not _supersedes(header, stored)
        ]
        if len(others) >= limit:
            raise RateLimited(
                f"the server's gossip relay already holds {limit} messages from {site}",
                hint="wait until some have been fetched",
            )
        free = shutil.disk_usage(self._fed.inbox.folder).free
        if free < header.num_sealed_bytes + DISK_RESERVE_BYTES:
            raise DiskFull(
                f"a gossip message of {header.num_sealed_bytes} bytes does not fit into the relay's {free} free bytes"
            )

    def _replace(self, header: MessageHeader) -> None:
        """Index a message and delete those that it supersedes."""
        self._stored[header.sealed_sha256.hex()] = header
        for older in [stored for stored in self._stored.values() if _supersedes(header, stored)]:
            self._remove(older)

    def _remove(self, header: MessageHeader) -> None:
        path = self._path(header)
        self._fed.inbox.files.release(both := (path, path.with_suffix(".label")))
        for file in both:
            file.unlink(missing_ok=True)
        self._stored.pop(header.sealed_sha256.hex(), None)

    def _list_stored(self, site: str) -> list[MessageHeader]:
        self._prune()
        return [header for header in self._stored.values() if header.receiver.site == site]

    def _prune(self) -> None:
        """Drop the index entries whose round folder was deleted."""
        folders = {self._path(header).parent for header in self._stored.values()}
        gone = {folder for folder in folders if not folder.exists()}
        if gone:
            self._stored = {
                digest: header for digest, header in self._stored.items() if self._path(header).parent not in gone
            }

    def _path(self, header: MessageHeader) -> Path:
        exchange = header.exchange
        return self._fed.inbox.relay_folder(exchange.run, exchange.round) / header.sealed_sha256.hex()


def _supersedes(header: MessageHeader, earlier: MessageHeader) -> bool:
    """Return whether a message supersedes an earlier one."""
    another = header.sealed_sha256 != earlier.sealed_sha256
    return another and _link(header) == _link(earlier) and header.exchange.attempt >= earlier.exchange.attempt


def _link(header: MessageHeader) -> tuple[str, int, str, str]:
    return header.exchange.run, header.exchange.round, header.sender.site, header.receiver.site


def _persist(path: Path, header: bytes) -> None:
    """Write the header durably, and move a newly received message into place."""
    with storage_errors("storing a peer message"):
        write(path.with_suffix(".label"), header)
        if (partial := path.with_suffix(".part")).exists():
            sync_file(partial)
            os.replace(partial, path)
            sync_folder(path.parent)
