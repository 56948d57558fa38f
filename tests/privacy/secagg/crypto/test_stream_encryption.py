"""Streaming encryption detects dropped, repeated, reordered and truncated chunks, and chunks of other messages."""

from __future__ import annotations

from dataclasses import replace
from io import BytesIO

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from foedus.privacy.secagg.crypto import stream_encryption as sealing
from foedus.privacy.secagg.crypto.stream_encryption import Envelope, StreamDecryptor, StreamEncryptor, ciphertext_size
from foedus.privacy.secrets import Secret
from hypothesis import given
from hypothesis import strategies as st

KEY, SID, FROM, TO = bytes(range(32)), b"s" * 32, b"f" * 16, b"t" * 16
CHUNK = 4  # elements
TAG = 16


@pytest.fixture(autouse=True)
def short_chunks(monkeypatch):
    monkeypatch.setattr(sealing, "CHUNK_BYTES", 8 * CHUNK)


def envelope(count: int) -> Envelope:
    return Envelope(Secret(KEY), SID, "deal", FROM, TO, 8 * count)


def elements(count: int) -> np.ndarray:
    return np.arange(1, count + 1, dtype="<u8")


def sealed(count: int, pieces: int = 3) -> bytes:
    out: list[bytes] = []
    sealer, plain = StreamEncryptor(envelope(count), out.append), elements(count).tobytes()
    for start in range(0, len(plain), pieces):
        sealer.write(plain[start : start + pieces])
    return b"".join(out)


def opened(data: bytes, count: int, **changes) -> np.ndarray:
    """Decrypt every chunk, with zeros in place of those that are rejected."""
    reader, parts = StreamDecryptor(replace(envelope(count), **changes), BytesIO(data).read), []
    while (size := reader.next_chunk_bytes) > 0:
        chunk = reader.read_chunk()
        parts.append(bytes(size) if chunk is None else chunk.reveal_bytes())
    return np.frombuffer(b"".join(parts), "<u8")


@given(st.integers(1, 40), st.integers(1, 50))
def test_what_was_sealed_is_opened_however_it_is_written(count, pieces):
    data = sealed(count, pieces)
    assert len(data) == ciphertext_size(8 * count) == 8 * count + TAG * -(-count // CHUNK)
    assert opened(data, count).tolist() == elements(count).tolist()


def test_each_chunk_has_its_number_as_nonce_and_the_count_in_what_is_authenticated():
    beside = SID + b"deal" + FROM + TO
    assert sealed(4) == AESGCM(KEY).encrypt(bytes(12), elements(4).tobytes(), beside)  # one chunk, as ever
    plain, many = elements(6).tobytes(), beside + (2).to_bytes(4, "big")
    first = AESGCM(KEY).encrypt(bytes(12), plain[:32], many)
    assert sealed(6) == first + AESGCM(KEY).encrypt(bytes(11) + b"\1", plain[32:], many)


ONE = 8 * CHUNK + TAG  # a whole chunk, sealed


@pytest.mark.parametrize(
    ("change", "lost"),
    [
        (lambda data: data[ONE : 2 * ONE] + data[:ONE] + data[2 * ONE :], [0, 1]),  # swapped
        (lambda data: data[:ONE] + data[:ONE] + data[2 * ONE :], [1]),  # repeated
        (lambda data: data[:ONE] + data[2 * ONE :], [1, 2]),  # dropped
        (lambda data: data[:-1], [2]),  # truncated
        (lambda data: data[: 2 * ONE], [2]),  # the last one dropped
        (lambda data: data[: ONE + 5] + bytes([data[ONE + 5] ^ 1]) + data[ONE + 6 :], [1]),  # a bit
        (lambda _data: b"", [0, 1, 2]),
    ],
)
def test_a_chunk_that_is_not_where_it_was_is_rejected(change, lost):
    expected = elements(10)
    for chunk in lost:
        expected[CHUNK * chunk : CHUNK * (chunk + 1)] = 0
    assert opened(change(sealed(10)), 10).tolist() == expected.tolist()


@pytest.mark.parametrize(
    "changes",
    [{"key": Secret(bytes(32))}, {"sid": b"o" * 32}, {"kind": "agree"}, {"sender": TO}, {"receiver": FROM}],
)
def test_what_is_of_another_message_does_not_open(changes):
    assert not opened(sealed(10), 10, **changes).any()


def test_the_same_chunk_of_a_longer_message_does_not_open():
    assert opened(sealed(16)[: 2 * ONE], 8).tolist() == [0] * 8
