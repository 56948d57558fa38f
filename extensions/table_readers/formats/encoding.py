"""Convert a text file to UTF-8, in chunks that end with a line."""

from __future__ import annotations

import codecs
import math
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import IO

import numpy as np
import pyarrow as pa
from charset_normalizer import from_bytes

from ....columns.cells import to_normal_form
from ....errors import ConfigError
from ..grid import too_large

CHUNK_BYTES = 1 << 21
_SAMPLE_BYTES = 1 << 16
MAX_ROW_BYTES = 16 << 20
NOT_A_TABLE = "the file is not a CSV, Excel, Parquet, SPSS, Stata or SAS table"

_BYTE_ORDER_MARKS = {  # UTF-32 first: its little-endian mark starts with that of UTF-16
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
    "utf-8": (codecs.BOM_UTF8,),
}
_UNMARKED = ["utf_16_le", "utf_16_be", "utf_32_le", "utf_32_be"]
_PADDING = re.compile(rb'(?<!\0)\0++(?=[,;\t|"\r\n ])')  # NULs at the end of a cell
_LINE = re.compile(rb"[^\r\n]*")
_STRAY_BYTES = {0xDC00 + byte: bytes([byte]).decode("cp1252", "replace") for byte in range(128, 256)}
# Text in another code page, read as Windows-1252, has symbols inside words, rare letters or long runs of accents.
_GARBLED = re.compile(
    r"[\ufffd¤¦¨¬¯¸ƒˆ˜]|[^\x00-\x7f]{4}|[^\W\d_][‚„†‡‰‹›£¥¢§©±¶¼½¾¿÷¹³”“™][^\W\d_]|[a-z][ŠŽŒŸÀ-ÖØ-Þ]|£[^\W\d_]|^[À-ÿ]{2,}$"
)


class Utf8Chunks:
    """The content of a text file as UTF-8.

    Without a byte order mark or an ``encoding``, bytes that are not valid UTF-8 are read as Windows-1252. A
    detector would choose one of the two for the whole file. One new row could then change the values of all others,
    which the sensitivity of a query rules out.

    Attributes:
        encoding: The encoding that was given or detected.
        legacy_sample: Some undecoded content, if Windows-1252 had to be assumed.
    """

    def __init__(self, file: IO[bytes], max_bytes: int, encoding: str | None) -> None:
        self._file, self._max_bytes, self._start = file, max_bytes, file.read(CHUNK_BYTES)
        self.encoding = _detect_encoding(self._start[:_SAMPLE_BYTES]) or encoding or "utf-8"
        self.legacy_sample = b""
        self._guess = self.encoding == "utf-8" and encoding is None

    def __iter__(self) -> Iterator[bytes]:
        pending = b""
        for index, data in enumerate(self._decode()):
            if index == 0 and _has_zeros(data[:_SAMPLE_BYTES]):
                raise ConfigError(NOT_A_TABLE, hint="it holds binary data; export the table as CSV")
            while index == 0 and data.startswith(codecs.BOM_UTF8):
                data = data[3:]
            if len(pending) + _LINE.match(data).end() > MAX_ROW_BYTES:  # type: ignore[union-attr]
                raise too_large(f"{MAX_ROW_BYTES >> 20} MiB in one row")
            if end := data.rfind(b"\n") + 1 or data.rfind(b"\r", 0, -1) + 1:
                yield self._repair(pending + memoryview(data)[:end])
            pending = data[end:] if end else pending + data
        if pending.endswith(b"\0\0"):  # what a crash or an interrupted download leaves in place of the last rows
            raise ConfigError("the file seems to be cut off", hint="it ends in NUL bytes; export or copy it again")
        if pending := pending.rstrip(b"\x1a"):  # the end-of-file mark of DOS programs
            yield self._repair(pending)

    def describe(self) -> str:
        """Name the encoding of the content that has been read."""
        return "Windows-1252" if self.legacy_sample else self.encoding.upper()

    def _decode(self) -> Iterator[bytes]:
        decoder, data, size = codecs.getincrementaldecoder(self.encoding)(), self._start, 0
        try:
            while data:
                if (size := size + len(data)) > self._max_bytes:
                    raise too_large(f"{self._max_bytes >> 20} MiB after decompression for a file of this size")
                yield data if self._guess else decoder.decode(data).encode()
                data = self._file.read(CHUNK_BYTES)
            decoder.decode(b"", final=True)
        except UnicodeError as error:
            raise explain_encoding(str(error)) from None

    def _repair(self, chunk: bytes) -> bytes:
        if not self._guess or chunk.isascii():
            return chunk
        with suppress(pa.ArrowInvalid):
            pa.array([chunk], pa.binary()).cast(pa.string())  # several times faster than decoding
            return chunk
        self.legacy_sample = self.legacy_sample or chunk
        # Most Western text has no byte from 0x80 to 0xBF. Then it has no UTF-8 either, and Latin-1 is faster.
        if np.frombuffer(chunk, np.int8).min() >= -64:
            return chunk.decode("latin-1").encode()
        if chunk.decode(errors="ignore").isascii():
            return chunk.decode("cp1252", "replace").encode()
        return chunk.decode(errors="surrogateescape").translate(_STRAY_BYTES).encode()  # joined from two exports


def _detect_encoding(sample: bytes) -> str | None:
    """Return the encoding that a byte order mark states, or the form of UTF-16 or UTF-32 that explains zero bytes."""
    marked = next((name for name, marks in _BYTE_ORDER_MARKS.items() if sample.startswith(marks)), None)
    if marked or not _has_zeros(sample):
        return marked
    best = from_bytes(sample, cp_isolation=_UNMARKED, threshold=math.inf).best()  # a table need not look like prose
    return codecs.lookup(best.encoding).name if best else None


def _has_zeros(sample: bytes) -> bool:
    return b"\0" in sample and _PADDING.sub(b"", sample).count(0) > max(1, len(sample) / 100)


def explain_encoding(reason: str) -> ConfigError:
    """Return the error for text that cannot be decoded."""
    return ConfigError(
        "the file's encoding is not the expected one", hint=f"{reason}; name the right one with --encoding"
    )


def is_garbled(cell: str) -> bool:
    """Return whether text that was read as Windows-1252 is likely to be in another code page."""
    return bool(_GARBLED.search(to_normal_form("NFC", cell)))


def suggest_encoding(sample: bytes) -> str:
    """Return advice on choosing a legacy code page. Detection is too unreliable to act on without asking."""
    best = from_bytes(sample).best()
    guess = f"possibly {best.encoding}; " if best else ""
    return (
        f"name the encoding with --encoding ({guess}cp1250 is Central European, cp1251 Cyrillic, cp850 DOS, "
        "mac_roman old Mac, cp1252 Western)"
    )
