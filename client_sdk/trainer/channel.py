"""The link between a site and a worker: JSON lines on a socket, and a few integers in shared memory."""

from __future__ import annotations

import json
import mmap
import socket
from collections.abc import Iterator
from enum import IntEnum
from typing import Any

Message = dict[str, Any]


class Slot(IntEnum):
    """The shared integers. They let task code report progress and see a cancellation without a thread or a lock."""

    STEPS = 0  # the highest reported step count
    BEATS = 1  # counts the task's uses of any callback
    STOP = 2  # set by the site to cancel the call
    EXAMPLE = 3  # the index of the example being read, plus 1; otherwise 0


SLOT_BYTES = 8 * len(Slot)


def map_slots(descriptor: int) -> memoryview:
    """Map a file of ``SLOT_BYTES`` as shared 64-bit integers, indexed by ``Slot``."""
    return memoryview(mmap.mmap(descriptor, SLOT_BYTES)).cast("q")


class Channel:
    """Messages over a stream socket."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._buffer = bytearray()

    def send(self, message: Message) -> None:
        """Send a message; raise ``OSError`` if the other end is closed."""
        self.socket.sendall(json.dumps(message).encode() + b"\n")

    def receive(self) -> Iterator[Message]:
        """Wait for data and yield the messages that they complete; raise ``EOFError`` if the other end is closed."""
        try:
            data = self.socket.recv(1 << 20)
        except ConnectionError:
            data = b""
        if not data:
            raise EOFError
        self._buffer += data
        if b"\n" in data:
            *lines, self._buffer = self._buffer.split(b"\n")
            yield from map(json.loads, lines)
