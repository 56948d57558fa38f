"""The task code's end of a link: messages on a Unix socket to its own site's process."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from ...errors import ConnectionFailed
from .messages import Message, decode_message, encode_message

POLL_SECONDS = 0.2


@dataclass(frozen=True, slots=True)
class SocketChannel:
    """A ``Channel`` that calls ``check`` while it waits, so that the job can be cancelled and does not seem hung."""

    connection: socket.socket
    check: Callable[[], None]

    def send(self, message: Message) -> None:
        for part in encode_message(message):
            self._transfer(self.connection.send, memoryview(part))

    def receive(self, max_bytes: int) -> Message:
        return decode_message(lambda buffer: self._transfer(self.connection.recv_into, buffer), max_bytes)

    def _transfer(self, move: Callable[[memoryview], int], buffer: memoryview) -> None:
        while buffer:
            self.check()
            try:
                num_bytes = move(buffer)
            except TimeoutError:
                continue
            except OSError:
                num_bytes = 0
            if not num_bytes:
                raise ConnectionFailed("the link of split learning was closed")
            buffer = buffer[num_bytes:]


@contextmanager
def connect(path: Path, check: Callable[[], None]) -> Iterator[SocketChannel]:
    """Connect to the socket of a ``link.Bridge``."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(path))
        connection.settimeout(POLL_SECONDS)
        try:
            yield SocketChannel(connection, check)
        finally:
            with suppress(OSError):  # macOS raises if the other end is closed
                connection.shutdown(socket.SHUT_WR)  # forked DataLoader workers may hold copies of the descriptor
