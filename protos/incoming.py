"""Resumable reception of files that are streamed in chunks."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeVar

from ..core.files import hash_file, preallocate, storage_errors
from ..errors import CorruptTransfer, ProtocolError, StaleRound
from .bounds import MAX_LABEL_BYTES, require_size
from .chunks import ChunkView
from .v1 import peers_pb2, transfer_pb2

STALL_SECONDS: Final = 300.0
AHEAD_BYTES: Final = 8 << 20  # disk space allocated at a time, so that a mere announcement occupies none

M = TypeVar("M")
# Takes a stream, the resume offset and the number of missing bytes. Provides the chunks once they may be requested.
Admit = Callable[[AsyncIterator[Any], int, int], AbstractAsyncContextManager[AsyncIterator[ChunkView]]]


def admit_at_once(
    messages: AsyncIterator[Any], _offset: int, num_bytes: int
) -> AbstractAsyncContextManager[AsyncIterator[ChunkView]]:
    """The ``Admit`` of a receiver without a memory budget."""
    return nullcontext(receive_chunks(messages, num_bytes))


@dataclass(slots=True, eq=False)
class IncomingFile:
    """A file in transit. ``received`` of its ``num_bytes`` are on the disk and hashed."""

    file: BinaryIO
    num_bytes: int
    received: int
    digest: hashlib._Hash

    @property
    def missing_bytes(self) -> int:
        """Number of bytes not yet received."""
        return self.num_bytes - self.received

    @staticmethod
    async def resume(path: Path, num_bytes: int) -> IncomingFile:
        """Open a file for appending and hash any existing content. Raise ``StoreError`` on I/O errors."""
        with storage_errors(f"receiving {path}"):
            path.parent.mkdir(parents=True, exist_ok=True)
            file = path.open("ab", buffering=0)
            try:
                return IncomingFile(file, num_bytes, *await asyncio.to_thread(hash_file, path))
            except BaseException:  # including cancellation during hashing
                file.close()
                raise

    def write(self, offset: int, data: memoryview) -> None:
        """Append a chunk.

        Raises:
            ProtocolError: The chunk is empty, has the wrong offset or exceeds the announced size.
            StoreError: The chunk cannot be stored. Earlier chunks are kept.
        """
        if not data:
            raise ProtocolError("file transfer: a chunk is empty")
        if offset != self.received:
            raise ProtocolError(f"file transfer: a chunk starts at byte {offset}, expected {self.received}")
        if offset + len(data) > self.num_bytes:
            raise ProtocolError(f"file transfer: received more bytes than the {self.num_bytes} announced")
        if offset % AHEAD_BYTES < len(data):
            preallocate(self.file, min(AHEAD_BYTES, self.missing_bytes), offset)
        with storage_errors("receiving a file"):
            written = 0
            while written < len(data):  # an unbuffered write stops short when the disk fills up
                written += self.file.write(data[written:])
        self.digest.update(data)
        self.received += len(data)

    def close(self) -> None:
        """Close the file, keeping the received bytes."""
        self.file.close()

    def verify(self, sha256: str, path: Path) -> None:
        """Check the size and digest of the received file.

        Raises:
            CorruptTransfer: The file is incomplete, or its digest is wrong. In the second case it is deleted.
        """
        if self.missing_bytes:
            raise CorruptTransfer(f"the transfer ended after {self.received} of {self.num_bytes} bytes")
        if self.digest.hexdigest() != sha256:
            path.unlink(missing_ok=True)
            raise CorruptTransfer(
                "the received file does not match the SHA-256 digest announced by its sender",
                hint="send the file again",
            )


@dataclass(slots=True)
class PartialFiles:
    """Keeps one partial file per sender and purpose, so that unfinished transfers cannot fill the disk."""

    _files: dict[Hashable, Path] = field(default_factory=dict)

    def begin(self, what: Hashable, partial: Path) -> Path:
        """Create ``partial`` and delete any other partial file for the key ``what``. May raise ``StoreError``."""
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
    """Transfers in progress at one receiver. Only the newest stream of a file may write to it."""

    _newest: dict[Path, object] = field(default_factory=dict)

    async def receive(
        self,
        messages: AsyncIterator[ChunkView | M],
        partial: Path,
        num_bytes: int,
        sha256: str,
        admit: Admit = admit_at_once,
    ) -> AsyncIterator[transfer_pb2.UploadReply]:
        """Yield the resume offset, then append the remaining chunks to ``partial`` and verify the file.

        Raises:
            CorruptTransfer: See ``IncomingFile.verify``.
            StaleRound: A newer stream took over the file.
            ProtocolError: A chunk is invalid.
            StoreError: The file cannot be written.
        """
        token = self._newest[partial] = object()
        incoming = await IncomingFile.resume(partial, num_bytes)
        try:
            async with admit(messages, incoming.received, incoming.missing_bytes) as chunks:
                self._require_newest(partial, token)
                yield transfer_pb2.UploadReply(resume_offset=incoming.received)
                async for chunk in chunks:
                    self._require_newest(partial, token)
                    incoming.write(chunk.offset, chunk.data)
        finally:
            incoming.close()
            if self._newest.get(partial) is token:
                del self._newest[partial]
        incoming.verify(sha256, partial)

    def _require_newest(self, partial: Path, token: object) -> None:
        if self._newest.get(partial) is not token:
            raise StaleRound("this transfer was replaced by a newer attempt from the same site")


async def receive_chunks(messages: AsyncIterator[ChunkView | M], num_bytes: int) -> AsyncIterator[ChunkView]:
    """Yield chunks until ``num_bytes`` have arrived or the stream ends.

    Raises:
        ProtocolError: A message is not a chunk, or the stream stalls.
    """
    while num_bytes > 0:
        message = await receive_next(messages)
        if message is None:
            return
        if not isinstance(message, ChunkView):
            raise ProtocolError("file transfer: expected only chunks after the header")
        yield message
        num_bytes -= len(message.data)


async def receive_next(messages: AsyncIterator[M]) -> M | None:
    """Return the next message, or None at the end of the stream. Raise ``ProtocolError`` after ``STALL_SECONDS``."""
    try:
        async with asyncio.timeout(STALL_SECONDS):
            return await anext(messages, None)
    except TimeoutError:
        raise ProtocolError(
            f"file transfer: no data received for {STALL_SECONDS:g} s", hint="retry the transfer"
        ) from None


async def read_label(messages: AsyncIterator[ChunkView | peers_pb2.ParcelMessage]) -> bytes:
    """Read the header of a peer message. Raise ``ProtocolError`` if it is missing or too long."""
    first = await receive_next(messages)
    if first is None or isinstance(first, ChunkView) or not first.label:
        raise ProtocolError("a gossip message must begin with its header")
    return require_size(first.label, MAX_LABEL_BYTES, "a gossip message's header")
