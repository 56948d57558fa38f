"""The blocking channel of a member's program, carried by encrypted links on the event loop.

The event loop always reads every link, whether or not the program is receiving, so two members that send to each other
cannot deadlock. Memory is bounded by stopping the job if a peer runs further ahead than an honest member can.

A frame's plaintext is its kind (1 byte), its lane (1 byte) and a part of one message.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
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
_HEADER_BYTES: Final = 2


class _Kind(IntEnum):
    PART = 0  # a full frame; more of its message follows
    LAST = 1
    END = 2  # the sender's program has ended. Unlike a broken link, this matters only if more is expected from it.


@dataclass(slots=True)
class _Peer:
    outgoing: asyncio.Queue[tuple[int, bytes] | None] = field(default_factory=asyncio.Queue)
    unsent_bytes: int = 0
    incoming: defaultdict[int, deque[bytes]] = field(default_factory=lambda: defaultdict(deque))
    buffered_bytes: int = 0
    buffered_messages: int = 0
    ended: bool = False


class MemberChannel:
    """A member's ``Channel`` for one job. Create it on the event loop, and run ``carry`` there for each peer.

    Args:
        large_frames: Whether the peers and the relay accept ``LARGE_FRAME_DATA_BYTES``. Those of protocol 1 do not.

    Attributes:
        progress: Bytes sent and received so far.
        awaits_start: Set while peers may still be downloading. The server times that, so waiting costs nothing.
    """

    def __init__(self, position: int, silence_seconds: float, *, large_frames: bool = False) -> None:
        self.progress = 0
        self.awaits_start = False
        self._large_frames, self._started = large_frames, time.monotonic()
        self._loop = asyncio.get_running_loop()
        self._peers = {peer: _Peer() for peer in range(NUM_MEMBERS) if peer != position}
        self._allowance = WaitAllowance(silence_seconds)
        self._changed = threading.Condition()
        self._stopped: tuple[str, int | None] | None = None

    def send(self, to: int, lane: int, data: bytes | memoryview) -> None:
        """Queue a copy of a message. It waits only for a slow link, never for the peer's program."""
        message, peer = bytes(data), self._peers[to]
        if not 0 <= lane < NUM_LANES or len(message) > MAX_MESSAGE_BYTES:
            raise ValueError(f"cannot send {len(message)} bytes on lane {lane}")
        with self._changed:
            self._allowance.expect_messages(len(message))  # the peers' messages are as large as this member's
            self._wait_for(lambda: peer.unsent_bytes <= MAX_MESSAGE_BYTES, to)
            peer.unsent_bytes += len(message)
            self._loop.call_soon_threadsafe(peer.outgoing.put_nowait, (lane, message))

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
        for peer in self._peers.values():
            self._loop.call_soon_threadsafe(peer.outgoing.put_nowait, None)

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
            if self._allowance.remaining <= 0:
                reason = f"member {peer} was silent or too slow for {self._allowance.limit_seconds:.0f} s"
                raise Stopped(reason, peer, timed_out=True)
            started = time.monotonic()
            self._changed.wait(min(self._allowance.remaining, 1.0))  # short waits interleave spending and earning
            if not self.awaits_start:
                self._allowance.spend(time.monotonic() - started)
            self.require_running()

    async def _write(self, link: Link, cipher: FrameCipher, peer: _Peer) -> None:
        with suppress(FoedusError):  # the reader reports a broken link, after the frames that preceded the break
            while (item := await peer.outgoing.get()) is not None:
                lane, rest = item[0], memoryview(item[1])
                del item
                while True:
                    size = self._choose_frame_size()
                    data, rest = rest[:size], rest[size:]
                    await link.send(cipher.encrypt(bytes((_Kind.PART if rest else _Kind.LAST, lane)) + data))
                    with self._changed:
                        self._count_progress(len(data))
                        if peer.unsent_bytes > MAX_MESSAGE_BYTES:
                            self._changed.notify_all()
                        peer.unsent_bytes -= len(data)
                    if not rest:
                        break
            await link.send(cipher.encrypt(bytes((_Kind.END, 0))))

    async def _read(self, link: Link, cipher: FrameCipher, peer: _Peer) -> None:
        """Deliver a peer's messages until its program ends. Raise ProtocolError if it breaks a limit."""
        parts: list[memoryview] = []
        while not peer.ended:
            kind, lane, data = _parse_frame(cipher.decrypt(await link.receive()))
            parts.append(data)
            if sum(map(len, parts)) > MAX_MESSAGE_BYTES:
                raise ProtocolError(f"a message has more than {MAX_MESSAGE_BYTES} bytes")
            with self._changed:
                self._count_progress(len(data))
                peer.buffered_bytes += len(data)
                if peer.buffered_bytes > MAX_BUFFERED_BYTES or peer.buffered_messages >= MAX_BUFFERED_MESSAGES:
                    raise ProtocolError("the member sent more than the protocol allows")
                if kind is _Kind.PART:
                    continue
                if kind is _Kind.END:
                    peer.ended = True
                else:
                    peer.incoming[lane].append(b"".join(parts))
                    peer.buffered_messages += 1
                parts.clear()
                self._changed.notify_all()

    def _choose_frame_size(self) -> int:
        needed = max(FAST_AFTER_BYTES, FAST_BYTES_PER_SECOND * (time.monotonic() - self._started))
        return LARGE_FRAME_DATA_BYTES if self._large_frames and self.progress >= needed else FRAME_DATA_BYTES

    def _count_progress(self, num_bytes: int) -> None:
        self.progress += num_bytes
        self._allowance.earn(num_bytes)


def _parse_frame(plain: bytes) -> tuple[_Kind, int, memoryview]:
    data = memoryview(plain)[_HEADER_BYTES:]
    if len(plain) < _HEADER_BYTES or plain[0] > _Kind.END or (plain[0] == _Kind.PART and len(data) < FRAME_DATA_BYTES):
        raise ProtocolError("a frame is malformed")
    return _Kind(plain[0]), plain[1], data
