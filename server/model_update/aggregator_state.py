"""Persistent state of an aggregation rule: a safetensors file of named float32 vectors of the update's length.

Centered clipping stores the last aggregate. FoolsGold stores the sum of each site's updates so far.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ...aggregators.compute.rows import FLOAT_BYTES, MappedRows, Window
from ...core.files import read_exactly
from ...errors import Corrupt
from ...models.layout import Layout
from ...models.modelfile import encode_table
from ..storage.blobs import HashedFile, WrittenFile, hashed_file
from .update_file import UpdateFile

LAST_AGGREGATE = "aggregate"  # cannot clash with a site name: rules that store it store nothing else
MAX_HEADER_BYTES = 1 << 24
COPIED_VALUES = 1 << 18  # values per block (shape suffix C)


def rows_header(names: Iterable[str], layout: Layout) -> bytes:
    """Build the file header, which names the rows in order and records the layout digest."""
    row_bytes = FLOAT_BYTES * layout.num_trainable
    table: dict[str, object] = {"__metadata__": {"foedus.layout_digest": layout.digest}}
    for index, name in enumerate(names):
        offsets = [index * row_bytes, (index + 1) * row_bytes]
        table[name] = {"dtype": "F32", "shape": [layout.num_trainable], "data_offsets": offsets}
    return encode_table(table)


@dataclass(frozen=True, slots=True)
class StoredRows:
    """The rows of a state file, by name."""

    windows: Mapping[str, Window]

    @staticmethod
    def open(path: Path, layout: Layout) -> StoredRows:
        """Read the row offsets from the header.

        Raises:
            Corrupt: The file is not an aggregator state for this layout.
            StoreError: The file cannot be read.
        """
        size = bytearray(8)
        read_exactly(path, 0, memoryview(size))
        (num_bytes,) = struct.unpack("<Q", size)
        if num_bytes > MAX_HEADER_BYTES:
            raise Corrupt(f"{path} does not hold valid aggregator state for this run's model")
        text = bytearray(num_bytes)
        read_exactly(path, 8, memoryview(text))
        try:
            names = [name for name in json.loads(text) if name != "__metadata__"]
        except (ValueError, TypeError):
            names = []
        if rows_header(names, layout) != bytes(size + text):
            raise Corrupt(f"{path} does not hold valid aggregator state for this run's model")
        row_bytes = FLOAT_BYTES * layout.num_trainable
        first = 8 + num_bytes
        return StoredRows({name: Window(path, first + index * row_bytes) for index, name in enumerate(names)})

    def rows(self, names: Iterable[str], layout: Layout) -> MappedRows:
        """Return the named rows in the given order."""
        return MappedRows(tuple(self.windows[name] for name in names), layout.num_trainable)


def add_to_histories(before: Path | None, updates: Mapping[str, UpdateFile], layout: Layout, out: Path) -> WrittenFile:
    """Add each site's update to its sum in ``before`` (None in the first round), and write ``out`` atomically.

    Sites without an update keep their sums.

    Raises:
        Corrupt: The previous state belongs to another model, or a file is truncated.
        StoreError: A file cannot be read or written.
    """
    known = StoredRows.open(before, layout).windows if before else {}
    names = sorted({*known, *updates})
    with hashed_file(out) as file:
        file.write(rows_header(names, layout))
        for name in names:
            addends = [window for window in (known.get(name), _window(updates.get(name))) if window]
            _write_sum(file, addends, layout.num_trainable)
    return file.written


def _window(update: UpdateFile | None) -> Window | None:
    return None if update is None else Window(update.path)


def _write_sum(file: HashedFile, addends: list[Window], num_values: int) -> None:
    scratch = np.empty(min(COPIED_VALUES, num_values), np.float32)
    for start in range(0, num_values, COPIED_VALUES):
        size = min(COPIED_VALUES, num_values - start)
        sum_C = np.zeros(size)
        for window in addends:
            read_exactly(window.path, window.offset_bytes + FLOAT_BYTES * start, scratch[:size].data.cast("B"))
            sum_C += scratch[:size]
        file.write(sum_C.astype("<f4").data)
