"""What is long is sealed chunk by chunk: written and opened in order, with one chunk of it in memory.

A message of one chunk has the very bytes that it had without chunks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from ....errors import ProtocolError
from ...secrets import Secret
from ...sharing.field import ELEMENT_BYTES, Elements, from_bytes
from .keys import TAG_BYTES, decrypt, encrypt

CHUNK_BYTES = 1 << 20  # of what is sealed; whole field elements
CHUNK_ELEMENTS = CHUNK_BYTES // ELEMENT_BYTES


def count_chunks(num_bytes: int) -> int:
    """In how many chunks so many bytes are sealed; one at least."""
    return max(1, -(-num_bytes // CHUNK_BYTES))


def ciphertext_size(num_bytes: int) -> int:
    """How long so many bytes are once they are sealed."""
    return num_bytes + TAG_BYTES * count_chunks(num_bytes)


@dataclass(frozen=True, slots=True)
class Envelope:
    """Who seals something for whom: one key for one message of so many bytes."""

    key: Secret
    sid: bytes
    kind: str
    sender: bytes
    receiver: bytes
    num_bytes: int

    def encrypt_chunk(self, plain: bytes, chunk: int) -> bytes:
        """One chunk, sealed."""
        return encrypt(
            self.key,
            plain,
            sid=self.sid,
            kind=self.kind,
            sender=self.sender,
            receiver=self.receiver,
            chunk=chunk,
            chunks=count_chunks(self.num_bytes),
        )

    def decrypt_chunk(self, sealed: bytes, chunk: int) -> Secret | None:
        """One chunk, opened; None where it is another one."""
        return decrypt(
            self.key,
            sealed,
            sid=self.sid,
            kind=self.kind,
            sender=self.sender,
            receiver=self.receiver,
            chunk=chunk,
            chunks=count_chunks(self.num_bytes),
        )


class StreamEncryptor:
    """Seals what is written to it, in order, and passes each chunk on when it is full."""

    __slots__ = ("_chunk", "_envelope", "_out", "_pending", "_written")

    def __init__(self, envelope: Envelope, out: Callable[[bytes], object]) -> None:
        self._envelope = envelope
        self._out = out
        self._pending = bytearray()
        self._written = 0
        self._chunk = 0

    def write(self, plain: bytes) -> None:
        """Seal some more. The last chunk is passed on with the last byte."""
        self._pending += plain
        self._written += len(plain)
        whole = self._envelope.num_bytes
        while len(self._pending) >= CHUNK_BYTES or (self._written == whole and self._chunk < count_chunks(whole)):
            part = bytes(self._pending[:CHUNK_BYTES])
            del self._pending[:CHUNK_BYTES]
            self._out(self._envelope.encrypt_chunk(part, self._chunk))
            self._chunk += 1


class StreamDecryptor:
    """Opens in order what a ``Sealer`` has sealed.

    Args:
        envelope: who has sealed it for whom.
        read: the next so many sealed bytes, or fewer where they end.
    """

    __slots__ = ("_chunk", "_envelope", "_opened", "_read")

    def __init__(self, envelope: Envelope, read: Callable[[int], bytes]) -> None:
        self._envelope = envelope
        self._read = read
        self._chunk = 0
        self._opened = b""

    def read_chunk(self) -> Secret | None:
        """The next chunk; None where it does not open."""
        left = self._envelope.num_bytes - CHUNK_BYTES * self._chunk
        found = self._envelope.decrypt_chunk(self._read(min(left, CHUNK_BYTES) + TAG_BYTES), self._chunk)
        self._chunk += 1
        return found

    def read_elements(self, count: int) -> Elements:
        """The next field elements; zeros for every chunk that does not open, or holds something else.

        That costs nobody a secret: the chunk is what its dealer has signed, and whoever deals so is found out by the
        tests as by any other wrong share.
        """
        found = np.empty(count, np.uint64)
        done = 0
        while done < count:
            if not self._opened:
                self._opened = self._chunk_of_elements()
            part = self._opened[: ELEMENT_BYTES * (count - done)]
            found[done : done + len(part) // ELEMENT_BYTES] = np.frombuffer(part, "<u8")
            self._opened = self._opened[len(part) :]
            done += len(part) // ELEMENT_BYTES
        return found

    def _chunk_of_elements(self) -> bytes:
        num_bytes = min(self._envelope.num_bytes - CHUNK_BYTES * self._chunk, CHUNK_BYTES)
        if num_bytes <= 0:
            raise ValueError("more elements are asked for than were sealed")
        chunk = self.read_chunk()
        plain = chunk.reveal_bytes() if chunk else b""
        try:
            from_bytes(plain, num_bytes // ELEMENT_BYTES)
        except ProtocolError:
            return bytes(num_bytes)
        return plain
