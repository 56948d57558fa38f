"""Decryption of a stream of field elements, such as a site's share of another site's update."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from ....errors import ProtocolError
from ....privacy.secagg.crypto.stream_encryption import CHUNK_BYTES, Envelope, StreamDecryptor
from ..sharing.field import ELEMENT_BYTES, Elements, from_bytes

CHUNK_ELEMENTS = CHUNK_BYTES // ELEMENT_BYTES


class ElementDecryptor(StreamDecryptor):
    """Reader for an encrypted message that consists of field elements."""

    __slots__ = ("_plaintext",)

    def __init__(self, envelope: Envelope, read: Callable[[int], bytes]) -> None:
        super().__init__(envelope, read)
        self._plaintext = b""

    def read_elements(self, count: int) -> Elements:
        """Read the next field elements, substituting zeros for any chunk that fails to decrypt or decode.

        The substitution leaks nothing: the sender signed that ciphertext, and share verification detects the zeros like
        any other wrong share.
        """
        found = np.empty(count, np.uint64)
        done = 0
        while done < count:
            if not self._plaintext:
                self._plaintext = self._read_element_chunk()
            part = self._plaintext[: ELEMENT_BYTES * (count - done)]
            found[done : done + len(part) // ELEMENT_BYTES] = np.frombuffer(part, "<u8")
            self._plaintext = self._plaintext[len(part) :]
            done += len(part) // ELEMENT_BYTES
        return found

    def _read_element_chunk(self) -> bytes:
        num_bytes = self.next_chunk_bytes
        if num_bytes <= 0:
            raise ValueError("read past the end of the encrypted message")
        chunk = self.read_chunk()
        plain = chunk.reveal_bytes() if chunk else b""
        try:
            from_bytes(plain, num_bytes // ELEMENT_BYTES)
        except ProtocolError:
            return bytes(num_bytes)
        return plain
