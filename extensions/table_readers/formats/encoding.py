"""Convert a text file to UTF-8, in chunks that end with a line."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from typing import IO

import numpy as np
import pyarrow as pa

from ....columns.cells import to_normal_form
from ....core.inputs import detect_encoding
from ....errors import ConfigError
from ..grid import too_large

CHUNK_BYTES = 1 << 21
_CHUNK_ROWS = 25_000  # each column of a chunk has a fixed cost, so long rows get chunks of up to twice the size
_SAMPLE_BYTES = 1 << 16
MAX_ROW_BYTES = 16 << 20
NOT_A_TABLE = "the file is not a CSV, Excel, Parquet, SPSS, Stata or SAS table"

_LINE = re.compile(rb"[^\r\n]*")
_STRAY_BYTES = {0xDC00 + byte: bytes([byte]).decode("cp1252", "replace") for byte in range(128, 256)}
# Text in another code page, read as Windows-1252, has symbols inside words, rare letters or long runs of accents.
_GARBLED = re.compile(
    r"[\ufffd¤¦¨¬¯¸ƒˆ˜]|[^\x00-\x7f]{4}|[^\W\d_][‚„†‡‰‹›£¥¢§©±¶¼½¾¿÷¹³”“™][^\W\d_]|[a-z][ŠŽŒŸÀ-ÖØ-Þ]|£[^\W\d_]|^[À-ÿ]{2,}$"
)


class Utf8Chunks:
    """The content of a text file as UTF-8.

    Without a byte order mark or an ``encoding``, bytes that are not valid UTF-8 are read as Windows-1252.

    Attributes:
        encoding: The encoding that was given or detected.
        legacy_sample: Some undecoded content, if Windows-1252 had to be assumed.
    """

    def __init__(self, file: IO[bytes], max_bytes: int, encoding: str | None) -> None:
        self._file, self._max_bytes, self._start = file, max_bytes, file.read(CHUNK_BYTES)
        detected = detect_encoding(self._start)
        if detected == "utf-8" and self._start[:4096].count(0) > len(self._start[:4096]) / 8:
            # UTF-16 that starts with non-Latin characters. Digits and delimiters still show the byte order.
            even, odd = self._start[0:4096:2].count(0), self._start[1:4096:2].count(0)
            detected = "utf-16-le" if odd > 4 * even else "utf-16-be" if even > 4 * odd else detected
        marked = self._start.startswith(codecs.BOM_UTF8) or detected != "utf-8"
        self.encoding = detected if marked or encoding is None else encoding
        self.legacy_sample = b""
        self._guess = self.encoding == "utf-8" and encoding is None

    def __iter__(self) -> Iterator[bytes]:
        pending = b""
        for index, data in enumerate(self._decode()):
            if index == 0:
                if data[:_SAMPLE_BYTES].count(0) > len(data[:_SAMPLE_BYTES]) / 100:
                    raise ConfigError(NOT_A_TABLE, hint="it holds binary data; export the table as CSV")
                while data.startswith(codecs.BOM_UTF8):
                    data = data[3:]
            end = data.rfind(b"\n") + 1 or data.rfind(b"\r", 0, -1) + 1
            if pending and end and len(pending) + _LINE.match(data).end() > MAX_ROW_BYTES:  # type: ignore[union-attr]
                raise too_large(f"{MAX_ROW_BYTES >> 20} MiB in one row")
            if end:
                yield self._repair(pending + memoryview(data)[:end] if pending or end < len(data) else data)
            pending = data[end:] if end else pending + data
            if len(pending) > MAX_ROW_BYTES:
                raise too_large(f"{MAX_ROW_BYTES >> 20} MiB in one row")
        if pending := pending.rstrip(b"\x1a"):  # the end-of-file mark of DOS programs
            yield self._repair(pending)

    def describe(self) -> str:
        """Name the encoding of the content that has been read."""
        return "Windows-1252" if self.legacy_sample else self.encoding.upper()

    def _decode(self) -> Iterator[bytes]:
        decoder, data, size = codecs.getincrementaldecoder(self.encoding)(), self._start, 0
        row_bytes = len(data[:_SAMPLE_BYTES]) // (data.count(b"\n", 0, _SAMPLE_BYTES) + 1)
        chunk_bytes = min(max(CHUNK_BYTES, _CHUNK_ROWS * row_bytes), 2 * CHUNK_BYTES)
        try:
            while data:
                if (size := size + len(data)) > self._max_bytes:
                    raise too_large(f"{self._max_bytes >> 20} MiB after decompression for a file of this size")
                yield data if self._guess else decoder.decode(data).encode()
                data = self._file.read(self._extend_to_line_end(chunk_bytes))
            decoder.decode(b"", final=True)
        except UnicodeError as error:
            raise ConfigError(
                "the file's encoding is not the expected one", hint=f"{error}; name the right one with --encoding"
            ) from None

    def _extend_to_line_end(self, size: int) -> int:
        """Return how much to read so that the chunk probably ends with a line, which saves copying it."""
        if not isinstance(self._file, io.BufferedReader):  # seeking in compressed data starts from the beginning
            return size
        start = self._file.tell()
        self._file.seek(start + size)
        size += len(self._file.readline(_SAMPLE_BYTES))
        self._file.seek(start)
        return size

    def _repair(self, chunk: bytes) -> bytes:
        if not self._guess or chunk.isascii() or _is_utf8(chunk):
            return chunk
        self.legacy_sample = self.legacy_sample or chunk
        # Most Western text has no byte from 0x80 to 0xBF. Then it has no UTF-8 either, and Latin-1 is faster.
        if np.frombuffer(chunk, np.int8).min() >= -64:
            return chunk.decode("latin-1").encode()
        if chunk.decode(errors="ignore").isascii():
            return chunk.decode("cp1252", "replace").encode()
        return chunk.decode(errors="surrogateescape").translate(_STRAY_BYTES).encode()  # joined from two exports


def _is_utf8(chunk: bytes) -> bool:
    buffers = [None, pa.py_buffer(np.array([0, len(chunk)], np.int32)), pa.py_buffer(chunk)]
    try:
        pa.Array.from_buffers(pa.string(), 1, buffers).validate(full=True)  # several times faster than decoding
    except pa.ArrowInvalid:
        return False
    return True


def is_garbled(cell: str) -> bool:
    """Return whether text that was read as Windows-1252 is likely to be in another code page."""
    return bool(_GARBLED.search(to_normal_form("NFC", cell)))


def suggest_encoding(sample: bytes) -> str:
    """Return advice on choosing a legacy code page. Detection is too unreliable to act on without asking."""
    from charset_normalizer import from_bytes

    best = from_bytes(sample).best()
    guess = f"possibly {best.encoding}; " if best else ""
    return (
        f"name the encoding with --encoding ({guess}cp1250 is Central European, cp1251 Cyrillic, cp850 DOS, "
        "mac_roman old Mac, cp1252 Western)"
    )
