"""Admission of uploads and their stripes to the server's memory budget."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Hashable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from ...errors import ProtocolError, RateLimited
from ...protos.chunks import ChunkView
from ...protos.incoming import STALL_SECONDS, receive_chunks
from .budget import Reservation, TransferBudget
from .stripes import StripeMerger

PROGRESS_SECONDS: Final = 0.5  # interval at which waiting for memory counts as progress

M = TypeVar("M")


@dataclass(frozen=True, slots=True)
class UploadSource:
    """An upload's authenticated caller, and the token that its stripes carry ("" if it has none)."""

    caller: Hashable
    token: str = ""


class Transfers:
    """The transfers in progress at a server, within ``memory_bytes``."""

    def __init__(self, memory_bytes: int) -> None:
        self.budget = TransferBudget(memory_bytes)
        self._mergers: dict[UploadSource, StripeMerger] = {}

    @asynccontextmanager
    async def admit(
        self,
        source: UploadSource,
        on_wait: Callable[[], None] | None,
        messages: AsyncIterator[ChunkView | M],
        offset: int,
        num_bytes: int,
    ) -> AsyncIterator[AsyncIterator[ChunkView]]:
        """Wait for memory, then provide the ``num_bytes`` from ``offset`` on. Ask the sender for them in the block.

        Args:
            on_wait: Called regularly during the wait, which must not count against the sender's deadline. None if the
                protocol lets the sender start unasked.

        Raises:
            RateLimited: The sender did not wait.
            ProtocolError: See ``receive_chunks`` and ``StripeMerger.merge``.
        """
        with self.budget.reserve_upload(source.caller, num_bytes) as reservation:
            if on_wait is None:
                await asyncio.shield(reservation.admitted)
            async with _wait_for_admission(reservation, messages, on_wait) as stream:
                if not source.token:
                    yield receive_chunks(stream, num_bytes)
                    return
                with self._use_merger(source) as merger:
                    if merger.claimed:
                        raise ProtocolError("file transfer: another upload has the same token")
                    merger.claimed = True
                    merger.add(stream)
                    try:
                        yield receive_chunks(merger.merge(offset), num_bytes)
                    finally:
                        merger.close()

    async def serve_stripe(
        self, source: UploadSource, messages: AsyncIterator[object], on_merged: Callable[[], None]
    ) -> AsyncGenerator[None, None]:
        """Yield once if the stripe is admitted, then pass its chunks to its upload.

        Raises:
            ProtocolError: The stripe has no token, or its upload does not begin.
        """
        if not source.token:
            raise ProtocolError("file transfer: a stripe must carry the token of its upload")
        with self.budget.reserve_stripe(source.caller) as admitted:
            if not admitted:
                return
            with self._use_merger(source) as merger:
                reader = merger.add(messages, on_merged)
                try:
                    yield
                    while not (await asyncio.wait([reader], timeout=STALL_SECONDS))[0]:
                        if not merger.claimed:
                            raise ProtocolError(f"file transfer: no upload used this stripe for {STALL_SECONDS:g} s")
                finally:
                    reader.cancel()

    @contextmanager
    def _use_merger(self, source: UploadSource) -> Iterator[StripeMerger]:
        merger = self._mergers.setdefault(source, StripeMerger())
        merger.num_users += 1
        try:
            yield merger
        finally:
            merger.num_users -= 1
            if not merger.num_users:
                del self._mergers[source]


@asynccontextmanager
async def _wait_for_admission(
    reservation: Reservation, messages: AsyncIterator[M], on_wait: Callable[[], None] | None
) -> AsyncIterator[AsyncIterator[M]]:
    """Wait while reading the stream, so that a sender which does not wait cannot leave data in gRPC's buffers."""
    if on_wait is None or reservation.admitted.done():
        yield messages
        return

    async def read_first() -> M | None:
        return await anext(messages, None)

    async def read_all() -> AsyncIterator[M]:
        if (message := await reads.pop()) is not None:
            yield message
            async for message in messages:
                yield message

    reads = [asyncio.create_task(read_first())]  # emptied once it is awaited, which frees the first chunk
    try:
        while not reservation.admitted.done():
            if reads[0].done():
                raise RateLimited(
                    "the server's memory for transfers is in use, and the upload did not wait for its resume offset",
                    hint="retry the upload, or raise limits.transfer_memory_bytes",
                )
            on_wait()
            events: list[asyncio.Future[Any]] = [*reads, reservation.admitted]
            await asyncio.wait(events, timeout=PROGRESS_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        yield read_all()
    finally:
        for read in reads:
            if not read.cancel() and not read.cancelled():
                read.exception()  # mark it as retrieved
