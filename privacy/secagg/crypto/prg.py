"""Pseudorandom generator (PRG) that expands seeds into masks, and in-place masking.

Shape suffixes: D words, the unsigned w-bit integers of a masked vector.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Any

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes

from ...secrets import Secret

SEED_BYTES = 32
KEYSTREAM_BYTES = 256 << 10  # generated at a time, so that the keystream stays in the cache
MAX_OPEN_STREAMS = 256  # masks applied in one pass over a vector

Words = npt.NDArray[np.unsignedinteger[Any]]


class Suite(IntEnum):
    """Stream cipher of the PRG. The key is the 32-byte seed; the nonce and counter start at 0."""

    AES_256_CTR = 1
    CHACHA20 = 2


class Ring(IntEnum):
    """Integers modulo 2^w, w = 16, 32 or 64 bits."""

    W16 = 16
    W32 = 32
    W64 = 64

    @property
    def word_bytes(self) -> int:
        """Size of one word in bytes."""
        return self.value // 8

    @property
    def unsigned(self) -> np.dtype[Any]:
        """Unsigned dtype of a masked vector, little-endian on every machine."""
        return np.dtype(f"<u{self.word_bytes}")

    @property
    def signed(self) -> np.dtype[Any]:
        """Signed dtype that reads the same words in two's complement."""
        return np.dtype(f"<i{self.word_bytes}")

    @property
    def largest(self) -> int:
        """Largest magnitude that a sum may have: 2^(w-1) - 1."""
        return int(2 ** (self.value - 1)) - 1


class Keystream:
    """Sequential keystream of one seed."""

    __slots__ = ("_context",)

    def __init__(self, seed: Secret, suite: Suite = Suite.AES_256_CTR) -> None:
        key = seed.reveal_bytes()
        cipher: Cipher[Any]
        if suite is Suite.AES_256_CTR:
            cipher = Cipher(algorithms.AES256(key), modes.CTR(bytes(16)))
        else:
            cipher = Cipher(algorithms.ChaCha20(key, bytes(16)), None)
        self._context: CipherContext = cipher.encryptor()

    def read_into(self, buffer: npt.NDArray[np.uint8], num_bytes: int) -> None:
        """Write the next ``num_bytes`` (at most ``KEYSTREAM_BYTES``) to ``buffer``, which needs 15 spare bytes."""
        self._context.update_into(_ZEROS[:num_bytes], buffer.data)


def stream(seed: Secret) -> Callable[[int], bytes]:
    """Return a function that reads the next n bytes of the seed's AES-256-CTR keystream."""
    context = Cipher(algorithms.AES256(seed.reveal_bytes()), modes.CTR(bytes(16))).encryptor()
    return lambda num_bytes: context.update(bytes(num_bytes))


_ZEROS = memoryview(bytes(KEYSTREAM_BYTES))


def make_keystream_buffer() -> npt.NDArray[np.uint8]:
    """Allocate a buffer for ``Keystream.read_into``."""
    return np.empty(KEYSTREAM_BYTES + 16, np.uint8)


def apply_masks(
    words_D: Words, *, add: Sequence[Secret] = (), subtract: Sequence[Secret] = (), suite: Suite = Suite.AES_256_CTR
) -> None:
    """Add and subtract the masks expanded from these seeds, in place, modulo 2^w.

    Every mask starts at counter 0 and is read as little-endian words. The vector is processed in chunks, so one pass
    over memory applies up to ``MAX_OPEN_STREAMS`` masks.

    Args:
        words_D: contiguous, of a little-endian unsigned type.
    """
    buffer = make_keystream_buffer()
    operations = [(seed, np.add) for seed in add] + [(seed, np.subtract) for seed in subtract]
    per_chunk = KEYSTREAM_BYTES // words_D.itemsize
    for first in range(0, len(operations), MAX_OPEN_STREAMS):
        batch = operations[first : first + MAX_OPEN_STREAMS]
        streams = [(Keystream(seed, suite), operation) for seed, operation in batch]
        for start in range(0, len(words_D), per_chunk):
            chunk = words_D[start : start + per_chunk]
            keystream = buffer[: chunk.nbytes].view(words_D.dtype)
            for stream, operation in streams:
                stream.read_into(buffer, chunk.nbytes)
                operation(chunk, keystream, out=chunk)
