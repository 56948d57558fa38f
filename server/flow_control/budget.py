"""The server's memory budget for file transfers (``limits.transfer_memory_bytes``).

gRPC reads from a connection whether or not the server reads from its streams, up to each stream's fixed window. An
upload therefore reserves its worst case before the server asks for its first chunk. Downloads shrink their chunks.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from ...protos.channel import CHUNK_BYTES
from ...protos.link import MAX_UPLOAD_STREAMS, UPLOAD_WINDOW_BYTES

STREAM_BYTES: Final = (
    UPLOAD_WINDOW_BYTES + 2 * CHUNK_BYTES
)  # the window, the chunk being received, and the one before it
DOWNLOAD_SHARE: Final = 0.25  # of the budget
DOWNLOAD_COPIES: Final = 4  # a chunk is read, encoded, handed to gRPC and encrypted
MAX_UPLOADS_PER_CALLER: Final = 8  # admitted at once, so that one caller's stalled uploads cannot block the others


@dataclass(frozen=True, slots=True, eq=False)
class Reservation:
    """An upload's request for memory. ``admitted`` completes when the memory is reserved."""

    caller: Hashable
    num_bytes: int
    admitted: asyncio.Future[None]


class TransferBudget:
    """Admits uploads in order of arrival while their buffers fit. Stripes get at most half of the uploads' share."""

    def __init__(self, total_bytes: int) -> None:
        self._download_bytes = int(DOWNLOAD_SHARE * total_bytes)
        self._upload_bytes = total_bytes - self._download_bytes
        self.reserved_bytes = 0
        self._waiting: dict[Reservation, None] = {}  # an ordered set
        self._uploads: Counter[Hashable] = Counter()
        self._stripes: Counter[Hashable] = Counter()
        self._num_downloads = 0

    @property
    def num_waiting(self) -> int:
        """The number of uploads that wait for memory."""
        return len(self._waiting)

    @contextmanager
    def reserve_upload(self, caller: Hashable, num_bytes: int) -> Iterator[Reservation]:
        """Queue an upload of ``num_bytes``, and hold its memory from its admission to the end of the block."""
        admitted = asyncio.get_running_loop().create_future()
        reservation = Reservation(caller, min(STREAM_BYTES, 2 * num_bytes), admitted)
        self._waiting[reservation] = None
        self._admit()
        try:
            yield reservation
        finally:
            if reservation in self._waiting:
                del self._waiting[reservation]
            else:
                self.reserved_bytes -= reservation.num_bytes
                _decrement(self._uploads, caller)
            self._admit()

    @contextmanager
    def reserve_stripe(self, caller: Hashable) -> Iterator[bool]:
        """Hold a stripe's memory during the block if it is free now, and yield whether it was."""
        if (
            self.reserved_bytes + STREAM_BYTES > self._upload_bytes
            or (self._stripes.total() + 1) * STREAM_BYTES > self._upload_bytes // 2
            or self._stripes[caller] + 1 >= MAX_UPLOAD_STREAMS
        ):
            yield False
            return
        self.reserved_bytes += STREAM_BYTES
        self._stripes[caller] += 1
        try:
            yield True
        finally:
            self.reserved_bytes -= STREAM_BYTES
            _decrement(self._stripes, caller)
            self._admit()

    @contextmanager
    def count_download(self) -> Iterator[None]:
        """Count a download in ``limit_download_chunk`` during the block."""
        self._num_downloads += 1
        try:
            yield
        finally:
            self._num_downloads -= 1

    def limit_download_chunk(self) -> int:
        """Return the largest chunk with which all current downloads fit into their share."""
        return min(CHUNK_BYTES, self._download_bytes // (DOWNLOAD_COPIES * max(1, self._num_downloads)))

    def _admit(self) -> None:
        admitted = []
        for reservation in self._waiting:
            if self._uploads[reservation.caller] >= MAX_UPLOADS_PER_CALLER:
                continue
            if self.reserved_bytes + reservation.num_bytes > self._upload_bytes:
                break
            self.reserved_bytes += reservation.num_bytes
            self._uploads[reservation.caller] += 1
            admitted.append(reservation)
        for reservation in admitted:
            del self._waiting[reservation]
            reservation.admitted.set_result(None)


def _decrement(counts: Counter[Hashable], key: Hashable) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
