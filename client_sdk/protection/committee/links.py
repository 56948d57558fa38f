"""A member's links to the other members: direct if one of the two listens, otherwise through the server's relay."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from ....core.logs import log_event
from ....errors import AccessDenied, ConnectionFailed, FoedusError
from ....privacy.committee.member.links import Frame, Link, PipeEnd, open_pipe, read_frame
from ....privacy.peers.records import SERVER_NAME, PeerRecord
from ....privacy.pki.certificates import peer_name
from ....protos.chunks import decode_link_message, encode_upload_chunk, serialise_upload
from ....protos.v1 import committee_pb2
from ...home import SiteHome
from ...transport.rpc import translate_rpc_errors
from ...transport.transfer import Connect

log = logging.getLogger(__name__)

LINK: Final = "/foedus.v1.Committee/Link"
DIAL_SECONDS: Final = 5.0
AVOID_SECONDS: Final = 3600.0  # time for which the relay replaces a direct link that has failed
_ACCEPTED: Final = b"\1"  # a listener's first frame


@contextmanager
def translate_stream_errors() -> Iterator[None]:
    """Like ``translate_rpc_errors``, but also for a write to a call that has ended."""
    try:
        with translate_rpc_errors():
            yield
    except asyncio.InvalidStateError:
        raise ConnectionFailed("the call has ended") from None


def open_stream(channel: grpc.aio.Channel, method: str, decode: Callable[[bytes], object]) -> Any:
    """Start a bidirectional call that is used with ``read`` and ``write``, which gRPC's type stubs do not allow."""
    start: Any = channel.stream_stream(method, serialise_upload, decode)
    return start()


class RpcLink:
    """The calling end of ``Committee.Link``, or of a like ``method``. ``on_break`` is called if receiving fails."""

    def __init__(
        self,
        channel: grpc.aio.Channel,
        on_break: Callable[[], None] = lambda: None,
        *,
        method: str = LINK,
        decode: Callable[[bytes], object] = decode_link_message,
    ) -> None:
        self._call = open_stream(channel, method, decode)
        self._on_break = on_break

    async def open(self, job_sha256: str, peer: int) -> RpcLink:
        """Send the header that names the job and the other end."""
        header = committee_pb2.LinkHeader(job_sha256=job_sha256, peer=peer)
        await self.begin(committee_pb2.LinkMessage(header=header))
        return self

    async def begin(self, first: Message) -> None:
        """Send the call's first message."""
        with translate_stream_errors():
            await self._call.write(first)

    async def send(self, frame: Frame) -> None:
        with translate_stream_errors():
            await self._call.write(encode_upload_chunk(0, frame))

    async def receive(self) -> Frame:
        try:
            with translate_stream_errors():
                message = await self._call.read()
            if message is grpc.aio.EOF:  # type: ignore[attr-defined]  # missing from the type stubs
                raise ConnectionFailed("the link was closed")
            return read_frame(message)
        except FoedusError:
            self._on_break()
            raise

    def close(self) -> None:
        self._call.cancel()


@dataclass(slots=True)
class _ChosenLink:
    """A link whose first frame has already been read."""

    link: Link
    first: Frame | None

    async def send(self, frame: Frame) -> None:
        await self.link.send(frame)

    async def receive(self) -> Frame:
        first, self.first = self.first, None
        return first or await self.link.receive()

    def close(self) -> None:
        self.link.close()


@dataclass(slots=True)
class JobLinks:
    """This site's links in one job.

    Of two members, one chooses the route: it dials the other's listener, and calls the relay if that fails. The other
    waits on both routes, and uses the one on which the first frame arrives.

    Attributes:
        records: The members' verified records, by position.
        relay: Returns the current channel to the server.
        failed_at: When a direct link to each address last failed, in monotonic seconds. Shared between jobs.
    """

    home: SiteHome
    job_sha256: str
    records: tuple[PeerRecord, ...]
    position: int
    relay: Connect
    failed_at: dict[str, float]
    _channels: list[grpc.aio.Channel] = field(default_factory=list)
    _inbound: dict[int, PipeEnd] = field(default_factory=dict)
    _unclaimed: dict[str, PipeEnd] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for peer, record in enumerate(self.records):
            if self._dials(peer, self.position):
                self._inbound[peer], self._unclaimed[record.site] = open_pipe()

    async def connect(self, peer: int) -> Link:
        """Open the link to the member at a position."""
        if peer in self._inbound:
            return await self._await_choice(peer)
        direct = await self._dial(peer) if self._dials(self.position, peer) else None
        return direct or await RpcLink(self.relay()).open(self.job_sha256, peer)

    async def accept(self, site: str) -> Link:
        """Return the link for a member that has dialled this site's listener, or raise AccessDenied."""
        if site not in self._unclaimed:
            raise AccessDenied(f"this site expects no committee link from {site!r} in this job")
        end = self._unclaimed.pop(site)
        await self._inbound[[record.site for record in self.records].index(site)].send(_ACCEPTED)
        return end

    async def close(self) -> None:
        """Close the direct connections."""
        for end in self._inbound.values():
            end.close()
        for channel in self._channels:
            await channel.close(None)

    def _dials(self, caller: int, listener: int) -> bool:
        one, other = self.records[caller], self.records[listener]
        if caller == listener or SERVER_NAME in (one.site, other.site) or not other.address:
            return False
        return not one.address or caller < listener

    async def _dial(self, peer: int) -> Link | None:
        record = self.records[peer]
        recently_failed = time.monotonic() < self.failed_at.get(record.address, -AVOID_SECONDS) + AVOID_SECONDS
        # Without a pinned roster key, the server could name any address.
        if recently_failed or self.home.pinned_roster_key() is None:
            return None

        def note_failure() -> None:
            self.failed_at[record.address] = time.monotonic()

        try:
            self._channels.append(self.home.credentials().channel(record.address, peer_name(record.site)))
            async with asyncio.timeout(DIAL_SECONDS):
                link = await RpcLink(self._channels[-1], note_failure).open(self.job_sha256, peer)
                await link.receive()
        except (FoedusError, TimeoutError) as error:
            note_failure()
            reason = str(error) or f"no answer within {DIAL_SECONDS:g} s"
            log_event(log, "peer_not_reached", peer=record.site, address=record.address, reason=reason)
            return None
        return link

    async def _await_choice(self, peer: int) -> Link:
        links: list[Link] = [self._inbound[peer], await RpcLink(self.relay()).open(self.job_sha256, peer)]
        reads = [asyncio.create_task(link.receive()) for link in links]
        try:
            for read in asyncio.as_completed(reads):
                try:
                    await read
                except FoedusError:
                    continue
                index = next(i for i, task in enumerate(reads) if task.done() and task.exception() is None)
                return _ChosenLink(links.pop(index), reads[index].result())
            raise ConnectionFailed("both the direct link and the relay were closed")
        finally:
            for task in reads:
                task.cancel()
            for link in links:
                link.close()
