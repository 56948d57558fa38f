"""Shipping a block function to a machine that cannot open its files.

The function is pickled without its file readers (``FileRows``, ``MappedRows`` and ``FileColumns``). Each span travels
with their values in its columns, or with the object ranges that hold them, and the worker substitutes readers of those.
"""

from __future__ import annotations

import hashlib
import io
import pickle
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from .columns import FileColumns
from .object_ranges import ObjectLink, ObjectRange, ReadFailure, read_ranges
from .rows import FLOAT_BYTES, Block, FileRows, MappedRows
from .workers import Span

Values: TypeAlias = npt.NDArray[np.float32]
# The values of one vector in a span, or (offset, size, SHA-256) of the bytes that hold them in its object.
Part: TypeAlias = Values | tuple[int, int, bytes]


@dataclass(frozen=True, slots=True, eq=False)
class ShippedFunction:
    """A pickled block function.

    Attributes:
        buffers: The function's arrays, which workers on one machine can share.
        links: The object of each file vector, or None if only the sender has the file.
    """

    pickled: bytes
    buffers: Sequence[npt.NDArray[np.uint8]]
    links: Sequence[ObjectLink | None]

    def run(self, span: Span, parts: Sequence[Part]) -> Any:
        """Return the function's result for a span, or a ``ReadFailure``."""
        pairs = zip(self.links, parts, strict=True)
        contents = read_ranges([ObjectRange(link, *part) for link, part in pairs if link and isinstance(part, tuple)])
        if isinstance(contents, ReadFailure):
            return contents
        read = iter(contents)
        values = [np.frombuffer(next(read), "<f4") if isinstance(part, tuple) else part for part in parts]

        class Unpickler(pickle.Unpickler):  # the server sends its own function to its own workers, as Ray does
            def persistent_load(self, reader: tuple[Any, ...]) -> _ReceivedRows | _ReceivedColumns:
                is_rows, first, count, size = reader
                if is_rows:
                    return _ReceivedRows(values[first : first + count], size, span)
                return _ReceivedColumns(values[first], size, span)

        return Unpickler(io.BytesIO(self.pickled), buffers=self.buffers).load()(span)


class Shipment:
    """The sender's side of a ``ShippedFunction``.

    Args:
        function: The block function.
        pickler: A pickler class that supports closures.
        link: Returns access to the objects that hold some of the given files.
    """

    def __init__(
        self,
        function: Callable[[Span], object],
        pickler: type[pickle.Pickler],
        link: Callable[[set[Path]], Mapping[Path, ObjectLink]] | None,
    ) -> None:
        vectors: list[FileColumns] = []
        readers: dict[FileRows | MappedRows | FileColumns, tuple[Any, ...]] = {}

        def identify(_pickler: object, reader: object) -> tuple[Any, ...] | None:
            if not isinstance(reader, FileRows | MappedRows | FileColumns):
                return None
            if reader not in readers and isinstance(reader, FileColumns):
                readers[reader] = (False, len(vectors), 1, reader.width)
                vectors.append(reader)
            elif reader not in readers and not isinstance(reader, FileColumns):
                readers[reader] = (True, len(vectors), reader.num_rows, reader.num_columns)
                vectors.extend(FileColumns(window.path, window.offset_bytes) for window in reader.windows)
            return readers[reader]

        file, buffers = io.BytesIO(), list[pickle.PickleBuffer]()
        type("Pickler", (pickler,), {"persistent_id": identify})(file, 5, buffer_callback=buffers.append).dump(function)
        links = link({vector.path for vector in vectors}) if link else {}
        self._vectors = vectors
        self.function = ShippedFunction(
            file.getvalue(),
            [np.frombuffer(buffer.raw(), np.uint8) for buffer in buffers],
            [links.get(vector.path) for vector in vectors],
        )

    def pack(self, span: Span, *, use_links: bool) -> list[Part]:
        """Return the inputs of a span. The digests come from the sender's files, so workers see the same bytes.

        Raises:
            StoreError: A file cannot be read (``Corrupt`` if it is truncated).
        """
        return list(self._read_parts(span, use_links))

    def _read_parts(self, span: Span, use_links: bool) -> Iterator[Part]:
        start, stop = span
        for vector, link in zip(self._vectors, self.function.links, strict=True):
            if use_links and link is not None and start < stop:
                size = FLOAT_BYTES * vector.width
                yield vector.offset_bytes + size * start, size * (stop - start), _hash(link.name, vector, span)
            else:
                yield vector.read(start, stop)


@lru_cache(maxsize=1 << 15)
def _hash(_object_name: str, vector: FileColumns, span: Span) -> bytes:
    """Hash a span once for all passes of a rule. The name is part of the cache's key: an object never changes."""
    return hashlib.sha256(vector.read(*span).data).digest()


def _slice(values: Values, width: int, span: Span, start: int, stop: int) -> Values:
    if not span[0] <= start <= stop <= span[1]:
        raise ValueError(f"a block function read the columns {start} to {stop}, outside its span {span}")
    return values[width * (start - span[0]) : width * (stop - span[0])]


@dataclass(frozen=True, slots=True, eq=False)
class _ReceivedRows:
    rows: Sequence[Values]
    num_columns: int
    span: Span

    @property
    def num_rows(self) -> int:
        return len(self.rows)

    def read(self, start: int, stop: int, room_NC: Values | None = None) -> Block:  # noqa: ARG002 (nothing is copied)
        return [_slice(row, 1, self.span, start, stop) for row in self.rows]


@dataclass(frozen=True, slots=True, eq=False)
class _ReceivedColumns:
    values: Values
    width: int
    span: Span

    def read(self, start: int, stop: int) -> Values:
        return _slice(self.values, self.width, self.span, start, stop).copy()
