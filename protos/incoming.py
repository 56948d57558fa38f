"""Files that come in chunks over a stream, each going on where an earlier stream broke off."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Hashable
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

from ..core.files import hash_file, storage_errors
from ..errors import CorruptTransfer, ProtocolError, StaleRound
from .bounds import MAX_LABEL_BYTES, bounded
from .chunks import ChunkView
from .v1 import peers_pb2, transfer_pb2

STALL_SECONDS: Final = 300.0

M = TypeVar("M")


@dataclass(slots=True, eq=False)
class IncomingFile:
    """A file in transit. ``received`` of its ``num_bytes`` are on the disk and hashed."""

    file: BinaryIO
    num_bytes: int
    received: int
    digest: hashlib._Hash

    @property
    def missing_bytes(self) -> int:
        """What has yet to come."""
        return self.num_bytes - self.received

    @staticmethod
    async def resume(path: Path, num_bytes: int) -> IncomingFile:
        """Go on with what is in a file, if there is one; it is read once.

        Raises:
            StoreError: it cannot be read or written.
        """
        with storage_errors(f"receiving {path}"):
            path.parent.mkdir(parents=True, exist_ok=True)
            file = path.open("ab", buffering=0)
            try:
                return IncomingFile(file, num_bytes, *await asyncio.to_thread(hash_file, path))
            except BaseException:  # also when the stream is gone before that was read
                file.close()
                raise

    def write(self, offset: int, data: memoryview) -> None:
        """Append a chunk.

        Raises:
            ProtocolError: it is empty, does not continue where the last one ended, or exceeds the size announced.
            StoreError: it could not be stored; what came before stays.
        """
        if not data:
            raise ProtocolError("a chunk is empty")
        if offset != self.received:
            raise ProtocolError(f"a chunk starts at byte {offset}, expected {self.received}")
        if offset + len(data) > self.num_bytes:
            raise ProtocolError(f"more bytes came than the {self.num_bytes} announced")
        with storage_errors("receiving a file"):
            self.file.write(data)
        self.digest.update(data)
        self.received += len(data)

    def close(self) -> None:
        """The stream is over; what has come stays."""
        self.file.close()

    def verify(self, sha256: str, path: Path) -> None:
        """Check what has come.

        Raises:
            CorruptTransfer: it ended too early, or does not have this digest; then the file is removed.
        """
        if self.missing_bytes:
            raise CorruptTransfer(f"what was sent ended after {self.received} of {self.num_bytes} bytes")
        if self.digest.hexdigest() != sha256:
            path.unlink(missing_ok=True)
            raise CorruptTransfer("the bytes received do not have the digest announced", hint="send them again")


@dataclass(slots=True)
class PartialFiles:
    """Files that have begun to come, one for each sender and purpose: or who ends none of them could fill the disk."""

    _files: dict[Hashable, Path] = field(default_factory=dict)

    def begin(self, what: Hashable, partial: Path) -> Path:
        """Gather a file in ``partial``; of any other that was begun for the same nothing stays.

        Raises:
            StoreError: it cannot be written.
        """
        self._files = {key: path for key, path in self._files.items() if path.exists()}
        before = self._files.get(what, partial)
        with storage_errors(f"receiving {partial}"):
            if before != partial:
                before.unlink()
            partial.parent.mkdir(parents=True, exist_ok=True)
            partial.touch()
        self._files[what] = partial
        return partial


@dataclass(slots=True)
class IncomingFiles:
    """The files in transit to one place; of each, the newest stream goes on with it."""

    _newest: dict[Path, object] = field(default_factory=dict)

    async def receive(
        self, messages: AsyncIterator[ChunkView | M], partial: Path, num_bytes: int, sha256: str
    ) -> AsyncIterator[transfer_pb2.UploadReply]:
        """Take the rest of a file; first comes the reply that says where it goes on.

        Args:
            messages: the chunks.
            partial: what has come before, if anything has; the whole file, once this ends.
            num_bytes: how long it is to be.
            sha256: its digest, in hex.

        Raises:
            CorruptTransfer: the stream ended too early, or the bytes do not have the digest; then they are removed.
            StaleRound: another stream goes on with the file.
            ProtocolError: a chunk does not fit.
            StoreError: the file cannot be kept.
        """
        mine = self._newest[partial] = object()
        incoming = await IncomingFile.resume(partial, num_bytes)
        try:
            self._require_newest(partial, mine)
            yield transfer_pb2.UploadReply(resume_offset=incoming.received)
            async for piece in receive_chunks(messages, incoming.missing_bytes):
                self._require_newest(partial, mine)
                incoming.write(piece.offset, piece.data)
        finally:
            incoming.close()
            if self._newest.get(partial) is mine:
                del self._newest[partial]
        incoming.verify(sha256, partial)

    def _require_newest(self, partial: Path, mine: object) -> None:
        if self._newest.get(partial) is not mine:
            raise StaleRound("the file goes on in another stream of the same site")


async def receive_chunks(messages: AsyncIterator[ChunkView | M], num_bytes: int) -> AsyncIterator[ChunkView]:
    """The chunks of a stream until so many bytes have come, or it ends.

    Raises:
        ProtocolError: something else came, or nothing for ``STALL_SECONDS``.
    """
    while num_bytes > 0:
        message = await receive_next(messages)
        if message is None:
            return
        if not isinstance(message, ChunkView):
            raise ProtocolError("after the header come chunks")
        yield message
        num_bytes -= len(message.data)


async def receive_next(messages: AsyncIterator[M]) -> M | None:
    """The next message of a stream, or None at its end.

    Raises:
        ProtocolError: none came for ``STALL_SECONDS``.
    """
    try:
        async with asyncio.timeout(STALL_SECONDS):
            return await anext(messages, None)
    except TimeoutError:
        raise ProtocolError(f"nothing came for {STALL_SECONDS:g} s", hint="begin the transfer again") from None


async def read_label(messages: AsyncIterator[ChunkView | peers_pb2.ParcelMessage]) -> bytes:
    """The label with which a parcel comes.

    Raises:
        ProtocolError: there is none, or it is too long.
    """
    first = await receive_next(messages)
    if first is None or isinstance(first, ChunkView) or not first.label:
        raise ProtocolError("a parcel begins with its label")
    return bounded(first.label, MAX_LABEL_BYTES, "a parcel's label")
