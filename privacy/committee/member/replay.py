"""Numbering and acknowledgement of a link's frames, so that a new connection continues where the last one broke.

A packet is the number of frames received (8 bytes), optionally followed by a frame's number (8 bytes) and the frame.
Frames are stored as ciphertext, so repeating one uses no nonce. The numbers are not authenticated: a forged one can
only stop the link, which whoever carries it can do anyway.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from ....errors import ProtocolError
from .links import Frame

WINDOW_BYTES: Final = 32 << 20  # covers 1 Gbit/s through the relay, with a round trip of 100 ms on either side
ACKNOWLEDGE_BYTES: Final = 2 << 20  # received before an acknowledgement gets a packet of its own
FRAME_OVERHEAD_BYTES: Final = 128  # so that the window also bounds the memory of tiny frames
_NUMBER_BYTES: Final = 8


@dataclass(slots=True)
class ReplayBuffer:
    """One end's unacknowledged frames, and its count of the peer's."""

    _unsent: deque[Frame] = field(default_factory=deque)
    _in_flight: deque[Frame] = field(default_factory=deque)
    _stored_bytes: int = 0
    _num_acknowledged: int = 0
    _num_received: int = 0
    _unreported_bytes: int = 0
    _must_report: bool = False
    _is_resuming: bool = False

    @property
    def has_room(self) -> bool:
        """Whether the connection has taken all frames, and the window allows another."""
        return not self._unsent and self._stored_bytes < WINDOW_BYTES

    def add(self, frame: Frame) -> None:
        """Queue a frame, and keep it until the peer acknowledges it."""
        self._unsent.append(frame)
        self._stored_bytes += len(frame) + FRAME_OVERHEAD_BYTES

    def resume(self) -> None:
        """Move to a new connection. Frames wait for the peer's first packet, which says where to continue."""
        self._is_resuming = True
        self._must_report = True

    def take_packet(self) -> bytes | None:
        """Return the next packet to send, if there is one."""
        parts: list[Frame] = [self._num_received.to_bytes(_NUMBER_BYTES)]
        if self._unsent and not self._is_resuming:
            number = self._num_acknowledged + len(self._in_flight)
            self._in_flight.append(self._unsent.popleft())
            parts += (number.to_bytes(_NUMBER_BYTES), self._in_flight[-1])
        elif not self._must_report:
            return None
        self._must_report = False
        self._unreported_bytes = 0
        return b"".join(parts)

    def accept_packet(self, packet: Frame) -> Frame | None:
        """Return the frame in a packet, if it has one. Raise ProtocolError if its numbers are impossible."""
        view = memoryview(packet)
        frame = view[2 * _NUMBER_BYTES :]
        if not frame and len(view) != _NUMBER_BYTES:
            raise ProtocolError(f"a packet of {len(view)} bytes is malformed")
        self._acknowledge(int.from_bytes(view[:_NUMBER_BYTES]))
        if not frame:
            return None
        number = int.from_bytes(view[_NUMBER_BYTES : 2 * _NUMBER_BYTES])
        if number != self._num_received:
            raise ProtocolError(f"frame {number} arrived in place of frame {self._num_received}")
        self._num_received += 1
        self._unreported_bytes += len(frame) + FRAME_OVERHEAD_BYTES
        if self._unreported_bytes >= ACKNOWLEDGE_BYTES:
            self._must_report = True
        return frame

    def _acknowledge(self, count: int) -> None:
        num_sent = self._num_acknowledged + len(self._in_flight)
        if not self._num_acknowledged <= count <= num_sent:
            raise ProtocolError(f"{count} frames were acknowledged, expected {self._num_acknowledged} to {num_sent}")
        for _ in range(count - self._num_acknowledged):
            self._stored_bytes -= len(self._in_flight.popleft()) + FRAME_OVERHEAD_BYTES
        self._num_acknowledged = count
        if self._is_resuming:
            self._is_resuming = False
            self._unsent.extendleft(reversed(self._in_flight))
            self._in_flight.clear()
