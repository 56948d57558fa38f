"""The blocking channel of a member's program, carried by encrypted links on the event loop.

The event loop always reads every link, whether or not the program is receiving, so two members that send to each other
cannot deadlock. Memory is bounded by stopping the job if a peer runs further ahead than an honest member can.

A frame's plaintext is its kind (1 byte), its lane (1 byte) and a part of one message. A small job's cost is in the
number of frames, so a frame may instead hold a batch of whole messages, each after its lane and its length.
"""

from __future__ import annotations

import asyncio
import struct
import threading
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....errors import FoedusError, ProtocolError
from ..mpc.channel import MAX_BUFFERED_BYTES, MAX_MESSAGE_BYTES, NUM_MEMBERS, Stopped
from .allowance import WaitAllowance
from .cipher import FrameCipher, Handshake
from .links import FRAME_DATA_BYTES, LARGE_FRAME_DATA_BYTES, Link

NUM_LANES: Final = 256
MAX_BUFFERED_MESSAGES: Final = 1024  # per peer
# Progress is counted by whole frames, so they grow only after more bytes than any buffers hold have passed this fast.
FAST_AFTER_BYTES: Final = 16 << 20
FAST_BYTES_PER_SECOND: Final = 2 << 20
# Until a job sends a larger message, its messages are held back for a batch, at most until the program waits.
MAX_HELD_BYTES: Final = 64 << 10
MAX_HELD_SECONDS: Final = 0.05
_HEADER_BYTES: Final = 2
_BATCH_ENTRY: Final = struct.Struct(">BI")


class _Kind(IntEnum):
    PART = 0  # a full frame; more of its message follows
    LAST = 1
    END = 2  # the sender's program has ended. Unlike a broken link, this matters only if more is expected from it.
    BATCH = 3


@dataclass(slots=True)
class _Peer:
    outgoing: deque[tuple[int, bytes]] = field(default_factory=deque)
    flushed: asyncio.Event = field(default_factory=asyncio.Event)
    unsent_bytes: int = 0
    incoming: defaultdict[int, deque[bytes]] = field(default_factory=lambda: defaultdict(deque))
    buffered_bytes: int = 0
    buffered_messages: int = 0
    num_waiting: int = 0
    ended: bool = False


class MemberChannel:
    """A member's ``Channel`` for one job. Create it on the event loop, and run ``carry`` there for each peer.

    Attributes:
        progress: Bytes sent and received so far.
        awaits_start: Set while peers may still be downloading. The server times that, so waiting costs nothing.
    """

    def __init__(self, position: int, silence_seconds: float) -> None:
        self.progress = 0
        self.awaits_start = False
        self._started = time.monotonic()
        self._loop = asyncio.get_running_loop()
        self._peers = {peer: _Peer() for peer in range(NUM_MEMBERS) if peer != position}
        self._allowance = WaitAllowance(silence_seconds)
        self._changed = threading.Condition()
        self._stopped: tuple[str, int | None] | None = None
        self._holds_messages = True
        self._needs_flush = False
        self._has_timer = False
        self._has_ended = False

    def send(self, to: int, lane: int, data: bytes | memoryview) -> None:
        """Queue a copy of a message. It waits only for a slow link, never for the peer's program."""
        message, peer = bytes(data), self._peers[to]
        if not 0 <= lane < NUM_LANES or len(message) > MAX_MESSAGE_BYTES:
            raise ValueError(f"cannot send {len(message)} bytes on lane {lane}")
        with self._changed:
            self._allowance.expect_messages(len(message))  # the peers' messages are as large as this member's
            self._wait_for(lambda: peer.unsent_bytes <= MAX_MESSAGE_BYTES, to)
            peer.unsent_bytes += len(message)
            peer.outgoing.append((lane, message))
            self._needs_flush = True
            if len(message) > MAX_HELD_BYTES:
                self._holds_messages = False
            if not self._holds_messages:
                self._flush()
            elif not self._has_timer:
                self._has_timer = True
                self._loop.call_soon_threadsafe(self._loop.call_later, MAX_HELD_SECONDS, self._flush_on_timer)

    def receive(self, sender: int, lane: int) -> bytes:
        """Return the next message from a peer on a lane, or raise ``Stopped``."""
        peer = self._peers[sender]
        with self._changed:
            self._wait_for(lambda: bool(peer.incoming[lane]) or peer.ended, sender)
            if not peer.incoming[lane]:
                raise Stopped(f"member {sender} left the job", sender)
            message = peer.incoming[lane].popleft()
            peer.buffered_bytes -= len(message)
            peer.buffered_messages -= 1
            self._allowance.earn(num_messages=1)
            return message

    def stop(self, reason: str = "the job was cancelled", peer: int | None = None) -> None:
        """Make every current and future call raise ``Stopped``, from any thread. The first reason is kept."""
        with self._changed:
            self._stopped = self._stopped or (reason, peer)
            self._changed.notify_all()

    def start(self) -> None:
        """Start the timeout and the measurement of speed, because all members hold the uploads. Idempotent."""
        if self.awaits_start:
            self.awaits_start = False
            self._started = time.monotonic()

    def lose(self, peer: int) -> None:
        """Stop because the server has lost the member at a position."""
        self.stop(f"the server lost member {peer}", peer if peer in self._peers else None)

    def require_running(self) -> None:
        """Raise ``Stopped`` if the channel has been stopped."""
        if self._stopped is not None:
            raise Stopped(*self._stopped)

    def end(self) -> None:
        """Tell the peers, after all queued messages, that the program has ended."""
        self._has_ended = True
        self._loop.call_soon_threadsafe(self._wake_writers)

    async def carry(
        self, connecting: Awaitable[Link], handshake: Handshake, signer: Ed25519PrivateKey, signing_key: bytes
    ) -> None:
        """Carry the messages to and from one peer until cancelled or until its link fails, which stops the channel.

        Args:
            signer: This member's roster key.
            signing_key: The peer's public roster key.
        """
        position, link, writing = handshake.peer, None, None
        try:
            link = await connecting
            await link.send(handshake.greet(signer))
            sending, receiving = handshake.accept(bytes(await link.receive()), signing_key)
            writing = asyncio.create_task(self._write(link, sending, self._peers[position]))
            await self._read(link, receiving, self._peers[position])
            await asyncio.Event().wait()  # closing the link could discard frames that the peer still needs
        except FoedusError as error:
            self.stop(f"the link to member {position} failed: {error}", position)
        finally:
            if writing is not None:
                writing.cancel()
            if link is not None:
                link.close()

    def _wait_for(self, is_ready: Callable[[], bool], peer: int) -> None:
        self.require_running()
        while not is_ready():
            self._flush()
            if self._allowance.remaining <= 0:
                reason = f"member {peer} was silent or too slow for {self._allowance.limit_seconds:.0f} s"
                raise Stopped(reason, peer, timed_out=True)
            started = time.monotonic()
            self._peers[peer].num_waiting += 1
            self._changed.wait(min(self._allowance.remaining, 1.0))  # short waits interleave spending and earning
            self._peers[peer].num_waiting -= 1
            if not self.awaits_start:
                self._allowance.spend(time.monotonic() - started)
            self.require_running()

    def _flush(self) -> None:
        if self._needs_flush:
            self._needs_flush = False
            self._loop.call_soon_threadsafe(self._wake_writers)

    def _flush_on_timer(self) -> None:
        with self._changed:
            self._has_timer = False
            self._flush()

    def _wake_writers(self) -> None:
        for peer in self._peers.values():
            peer.flushed.set()

    async def _write(self, link: Link, cipher: FrameCipher, peer: _Peer) -> None:
        with suppress(FoedusError):  # the reader reports a broken link, after the frames that preceded the break
            while not self._has_ended or peer.outgoing:
                if peer.outgoing:
                    await self._write_next(link, cipher, peer)
                else:
                    await peer.flushed.wait()
                    peer.flushed.clear()
            await link.send(cipher.encrypt(bytes((_Kind.END, 0))))

    async def _write_next(self, link: Link, cipher: FrameCipher, peer: _Peer) -> None:
        """Send a batch of the queued messages, or else the first one alone."""
        batch = _take_batch(peer)
        if batch:
            entries = b"".join(_BATCH_ENTRY.pack(lane, len(message)) + message for lane, message in batch)
            await link.send(cipher.encrypt(bytes((_Kind.BATCH, 0)) + entries))
            self._count_sent(peer, sum(len(message) for _, message in batch))
            return
        lane, message = peer.outgoing.popleft()
        rest = memoryview(message)
        while True:
            size = self._choose_frame_size()
            data, rest = rest[:size], rest[size:]
            await link.send(cipher.encrypt(bytes((_Kind.PART if rest else _Kind.LAST, lane)) + data))
            self._count_sent(peer, len(data))
            if not rest:
                return

    def _count_sent(self, peer: _Peer, num_bytes: int) -> None:
        with self._changed:
            self._count_progress(num_bytes)
            if peer.unsent_bytes > MAX_MESSAGE_BYTES:
                self._changed.notify_all()
            peer.unsent_bytes -= num_bytes

    async def _read(self, link: Link, cipher: FrameCipher, peer: _Peer) -> None:
        """Deliver a peer's messages until its program ends. Raise ProtocolError if it breaks a limit."""
        parts: list[memoryview] = []
        while not peer.ended:
            plain = cipher.decrypt(await link.receive())
            with self._changed:
                for kind, lane, data in _parse_frame(plain):
                    parts.append(data)
                    self._deliver(peer, kind, lane, parts)

    def _deliver(self, peer: _Peer, kind: _Kind, lane: int, parts: list[memoryview]) -> None:
        """Count the latest part of a message, and pass the message on if it is complete."""
        if sum(map(len, parts)) > MAX_MESSAGE_BYTES:
            raise ProtocolError(f"a message has more than {MAX_MESSAGE_BYTES} bytes")
        self._count_progress(len(parts[-1]))
        peer.buffered_bytes += len(parts[-1])
        if peer.buffered_bytes > MAX_BUFFERED_BYTES or peer.buffered_messages >= MAX_BUFFERED_MESSAGES:
            raise ProtocolError("the member sent more than the protocol allows")
        if kind is _Kind.PART:
            return
        if kind is _Kind.END:
            peer.ended = True
        else:
            peer.incoming[lane].append(b"".join(parts))
            peer.buffered_messages += 1
        parts.clear()
        if peer.num_waiting:
            self._changed.notify_all()

    def _choose_frame_size(self) -> int:
        needed = max(FAST_AFTER_BYTES, FAST_BYTES_PER_SECOND * (time.monotonic() - self._started))
        return LARGE_FRAME_DATA_BYTES if self.progress >= needed else FRAME_DATA_BYTES

    def _count_progress(self, num_bytes: int) -> None:
        self.progress += num_bytes
        self._allowance.earn(num_bytes)


def _take_batch(peer: _Peer) -> list[tuple[int, bytes]]:
    """Remove and return as many queued messages as fit in one frame."""
    batch = []
    room = FRAME_DATA_BYTES
    while peer.outgoing:
        room -= _BATCH_ENTRY.size + len(peer.outgoing[0][1])
        if room < 0:
            break
        batch.append(peer.outgoing.popleft())
    return batch


def _parse_frame(plain: bytes) -> Iterator[tuple[_Kind, int, memoryview]]:
    """Yield the kind, lane and data of a frame, or of each message in a batch."""
    if len(plain) < _HEADER_BYTES or plain[0] > _Kind.BATCH:
        raise ProtocolError("a frame is malformed")
    kind = _Kind(plain[0])
    data = memoryview(plain)[_HEADER_BYTES:]
    if kind is _Kind.PART and len(data) < FRAME_DATA_BYTES:
        raise ProtocolError("a frame is malformed")
    if kind is not _Kind.BATCH:
        yield kind, plain[1], data
        return
    while len(data) >= _BATCH_ENTRY.size:
        lane, size = _BATCH_ENTRY.unpack_from(data)
        end = _BATCH_ENTRY.size + size
        if end > len(data):
            break
        yield _Kind.LAST, lane, data[_BATCH_ENTRY.size : end]
        data = data[end:]
        if not data:
            return
    raise ProtocolError("a frame is malformed")
