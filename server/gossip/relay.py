"""Parcels from site to site that lie at the server, sealed, until the receiver has fetched them.

Most sites only dial out: nobody can bring them anything, and so it is left here. What is in a parcel the server cannot
see; who sends how much to whom it can.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from ...core.files import storage_errors, sync_file, sync_folder, write
from ...errors import AccessDenied, DiskFull, MessageTooLarge, RateLimited, StaleRound
from ...privacy.peers.envelopes import MessageHeader
from ...protos.chunks import ChunkView
from ...protos.incoming import IncomingFiles, PartialFiles, read_label
from ...protos.messages import Delivery, ParcelTaken, ParcelWaits, Phase, Receipt, Work
from ...protos.v1 import peers_pb2, transfer_pb2
from ...protos.wire import receipt_to_pb
from ..federation import Federation
from ..rounds.uploads import DISK_RESERVE_BYTES
from ..storage.records import ALIVE

MODELS_IN_A_PARCEL: Final = 2  # what is sent of a model may name the place of each value, or be masked
BESIDE_BYTES: Final = 64 << 10
TAKEN: Final = ".taken"  # stays in a parcel's place: its sender may not have heard that it had arrived
TOLD_AT_ONCE: Final = 64  # a session holds no more than a few hundred messages


class Relay:
    """A parcel is a file named by its digest, with its label beside it. It lies in the inbox's folder of its round, and
    goes with that at the latest. There is one from each site to each other in a round, of the newest attempt."""

    def __init__(self, fed: Federation) -> None:
        self._fed = fed
        self._incoming, self._unfinished = IncomingFiles(), PartialFiles()
        self._lying: dict[str, MessageHeader] = {}
        for path in fed.inbox.folder.glob("*/*/~parcels/*.label"):
            if path.with_suffix("").exists():
                self._lying[path.stem] = MessageHeader.from_bytes(path.read_bytes())

    async def receive(
        self, site: str, messages: AsyncIterator[ChunkView | peers_pb2.ParcelMessage]
    ) -> AsyncIterator[transfer_pb2.UploadReply]:
        """A site leaves a parcel for another; the replies to it. Once the receipt is given, it is on the disk.

        Raises:
            AccessDenied: it is not that site's own.
            StaleRound: the two are not in a round that is under way.
            MessageTooLarge, RateLimited, DiskFull: it is too long, one too many, or there is no room.
            CorruptTransfer: the bytes are not the ones announced.
        """
        label = MessageHeader.from_bytes(await read_label(messages))
        self._require(site, label)
        path, digest = self._path(label), label.sealed_sha256.hex()
        if not path.with_suffix(TAKEN).exists():
            if digest not in self._lying:
                partial = self._unfinished.begin(_link(label), path.with_suffix(".part"))
                async for reply in self._incoming.receive(messages, partial, label.num_sealed_bytes, digest):
                    yield reply
                self._require(site, label)  # its round may be over by now
                self._fed.metrics.count_bytes("up", label.num_sealed_bytes)
            await asyncio.to_thread(_keep, path, label.to_bytes())
            self._replace(label)
            if label in self._lying_for(label.receiver.site)[:TOLD_AT_ONCE]:
                self._fed.sessions.send(label.receiver.site, ParcelWaits(label.to_bytes()))
        yield transfer_pb2.UploadReply(receipt=receipt_to_pb(Receipt(True)))

    def list_waiting(self, site: str) -> list[ParcelWaits]:
        """What a site is told when it connects: of the first parcels for it, and of another whenever one is gone."""
        return [ParcelWaits(label.to_bytes()) for label in self._lying_for(site)[:TOLD_AT_ONCE]]

    def find_file(self, site: str, sealed_sha256: str) -> Path | None:
        """A parcel that is addressed to a site; None if there is none of this digest, or it has gone with its round."""
        label = self._lying.get(sealed_sha256)
        if label is None or label.receiver.site != site or not self._path(label).exists():
            return None
        return self._path(label)

    def acknowledge(self, site: str, message: ParcelTaken) -> None:
        """A site has fetched a parcel, or will not: it goes."""
        if self.find_file(site, message.sealed_sha256) is None:
            return
        label = self._lying[message.sealed_sha256]
        if not message.code:
            with storage_errors("noting that a parcel has arrived"):
                self._path(label).with_suffix(TAKEN).touch()
        self._remove(label)
        for next_one in self._lying_for(site)[TOLD_AT_ONCE - 1 : TOLD_AT_ONCE]:
            self._fed.sessions.send(site, ParcelWaits(next_one.to_bytes()))
        if message.code:
            if message.code != StaleRound.__name__:  # then its sender was started again, and sends once more
                self._give_up(label)
            detail = f"from {label.sender.site}: {message.code}: {message.reason}"
            self._fed.feed.publish(
                "parcel_refused", run=label.exchange.run, round=label.exchange.round, site=site, detail=detail
            )

    def _give_up(self, label: MessageHeader) -> None:
        """Let nobody wait for what its receiver has refused."""
        exchange, sender, receiver = label.exchange, label.sender.site, label.receiver.site
        work = Work(exchange.run, exchange.round, Phase.TRAIN)
        self._fed.collector.record_report(receiver, Delivery(work, exchange.attempt, sender, receiver, ""))

    def _require(self, site: str, label: MessageHeader) -> None:
        fed, exchange, receiver = self._fed, label.exchange, label.receiver.site
        if label.sender.site != site or label.sender.signing_key != fed.registry.signing_keys().get(site):
            raise AccessDenied(f"{site} leaves a parcel that is not signed in its own name and with its own key")
        label.require_signed()
        work = Work(exchange.run, exchange.round, Phase.TRAIN)
        # The same answer for a run of others as for none at all: a site learns nothing about either.
        if any(fed.participations.find(work, member) is None for member in (site, receiver)):
            raise StaleRound(f"{site} and {receiver} are not both in {work}")
        run, last = fed.runs.find(exchange.run), fed.rounds.last(exchange.run)
        if run.state not in ALIVE or last is None or last.number != exchange.round:
            raise StaleRound(f"{work} is over")
        model_bytes = fed.blobs.path(run.initial_sha256).stat().st_size
        most = MODELS_IN_A_PARCEL * model_bytes + BESIDE_BYTES
        if label.num_bytes > most:
            raise MessageTooLarge(f"a parcel has {label.num_bytes} bytes, at most {most} are taken in {work}")
        if label.sealed_sha256.hex() not in self._lying:
            self._require_room(site, label)

    def _require_room(self, site: str, label: MessageHeader) -> None:
        self._prune()
        most = self._fed.config.limits.relayed_parcels
        others = [lying for lying in self._lying.values() if lying.sender.site == site and not _follows(label, lying)]
        if len(others) >= most:
            raise RateLimited(f"{most} parcels of {site} lie here already", hint="wait until some have been fetched")
        free = shutil.disk_usage(self._fed.inbox.folder).free
        if free < label.num_sealed_bytes + DISK_RESERVE_BYTES:
            raise DiskFull(f"a parcel of {label.num_sealed_bytes} bytes does not fit into the {free} bytes left here")

    def _replace(self, label: MessageHeader) -> None:
        """Take a parcel in the place of the one before it, or its label in the place of an older one."""
        self._lying[label.sealed_sha256.hex()] = label
        for older in [lying for lying in self._lying.values() if _follows(label, lying)]:
            self._remove(older)

    def _remove(self, label: MessageHeader) -> None:
        path = self._path(label)
        for file in (path, path.with_suffix(".label")):
            file.unlink(missing_ok=True)
        self._lying.pop(label.sealed_sha256.hex(), None)

    def _lying_for(self, site: str) -> list[MessageHeader]:
        self._prune()
        return [label for label in self._lying.values() if label.receiver.site == site]

    def _prune(self) -> None:
        """Forget what has gone with its round."""
        folders = {self._path(label).parent for label in self._lying.values()}
        gone = {folder for folder in folders if not folder.exists()}
        if gone:
            self._lying = {
                digest: label for digest, label in self._lying.items() if self._path(label).parent not in gone
            }

    def _path(self, label: MessageHeader) -> Path:
        exchange = label.exchange
        return self._fed.inbox.relay_folder(exchange.run, exchange.round) / label.sealed_sha256.hex()


def _follows(label: MessageHeader, earlier: MessageHeader) -> bool:
    """Whether a parcel takes an earlier one's place."""
    another = label.sealed_sha256 != earlier.sealed_sha256
    return another and _link(label) == _link(earlier) and label.exchange.attempt >= earlier.exchange.attempt


def _link(label: MessageHeader) -> tuple[str, int, str, str]:
    return label.exchange.run, label.exchange.round, label.sender.site, label.receiver.site


def _keep(path: Path, label: bytes) -> None:
    """Name what has come, if it has come just now, and write down its label."""
    with storage_errors("keeping a parcel"):
        write(path.with_suffix(".label"), label)
        if (partial := path.with_suffix(".part")).exists():
            sync_file(partial)
            os.replace(partial, path)
            sync_folder(path.parent)
