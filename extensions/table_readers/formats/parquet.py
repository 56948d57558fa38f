"""Read the columns of a Parquet file."""

from __future__ import annotations

from typing import IO

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from ....errors import ConfigError
from ..columns import Column
from ..grid import MAX_BYTES, MAX_CELLS, MAX_ROWS, STORED_NUMBER, Mask, Strings, too_large

_BATCH_BYTES = 1 << 26
_MIN_BATCH_ROWS = 64


class ParquetTable:
    """A Parquet file. Its first record counts as row 1.

    Raises:
        ConfigError: it is too large.
        pyarrow.ArrowException: it is damaged.
    """

    def __init__(self, file: IO[bytes]) -> None:
        plain = pq.ParquetFile(file)
        schema, metadata = plain.schema_arrow, plain.metadata
        self.header: list[str] = schema.names
        groups = map(metadata.row_group, range(metadata.num_row_groups))
        chunks = (group.column(index) for group in groups for index in range(group.num_columns))
        # Arrow cannot read delta-encoded text as a dictionary.
        self._delta = {one.path_in_schema for one in chunks if any("BYTE_ARRAY" in name for name in one.encodings)}
        # As a dictionary, a long value that is repeated in every row takes its space once and can be measured.
        texts = [one.name for one in schema if one.type in (pa.string(), pa.large_string(), pa.binary())]
        self._file = pq.ParquetFile(
            file, metadata=metadata, read_dictionary=[one for one in texts if one not in self._delta]
        )
        self.num_rows: int = self._file.metadata.num_rows
        self._num_bytes = 0
        if self.num_rows > MAX_ROWS or self.num_rows * len(self.header) > MAX_CELLS:
            raise too_large(f"{MAX_ROWS:,} rows and {MAX_CELLS:,} cells")

    def is_plain(self, position: int) -> bool:
        """Return whether a column has one value in each row, and a name of its own."""
        nested = pa.types.is_nested(self._file.schema_arrow.types[position])
        return not nested and self.header.count(self.header[position]) == 1

    def read(self, position: int) -> Strings:
        """Return a column as a chunked array of its stored type."""
        name, metadata = self.header[position], self._file.metadata
        if not self.is_plain(position):
            raise ConfigError(
                "a Parquet column is nested or has the name of another", hint=f"export {name!r} as a plain column"
            )
        leaf = next(index for index in range(metadata.num_columns) if metadata.schema.column(index).path == name)
        groups = (metadata.row_group(index) for index in range(metadata.num_row_groups))
        sizes = [group.column(leaf).total_uncompressed_size for group in groups]
        if name in self._delta:
            return self._read_in_batches(position, max(sizes))
        self._count(sum(sizes))
        column = self._file.read([name], use_threads=False).column(0)
        if pa.types.is_dictionary(column.type):
            if not pa.types.is_primitive(column.type.value_type):
                lengths = (pc.binary_length(chunk.dictionary).take(chunk.indices) for chunk in column.chunks)
                # Distinct values have already been counted in their stored form.
                self._count(max(0, sum(pc.sum(one).as_py() or 0 for one in lengths) - sum(sizes)))
            column = column.cast(column.type.value_type)
        return column

    def _read_in_batches(self, position: int, largest: int) -> Strings:
        """Read a column whose values share prefixes, so that each may be as long as the ``largest`` stored chunk."""
        if largest > MAX_BYTES:
            self._count(largest)
        parts, num_rows = [], max(_MIN_BATCH_ROWS, _BATCH_BYTES // max(largest, 1))
        for batch in self._file.iter_batches(
            min(num_rows, 1 << 16), columns=[self.header[position]], use_threads=False
        ):
            self._count(batch.nbytes)
            parts.append(batch.column(0))
        column = pa.chunked_array([pa.chunked_array(parts, self._file.schema_arrow.types[position]).combine_chunks()])
        return column.cast(column.type.value_type) if pa.types.is_dictionary(column.type) else column

    def _count(self, num_bytes: int) -> None:
        self._num_bytes += num_bytes
        if self._num_bytes > MAX_BYTES:
            raise too_large(f"{MAX_BYTES >> 30} GiB after decompression")


def convert_directly(column: Strings, position: int, keep: Mask) -> Column | None:
    """Return a column of finite floats or of integers that a float holds exactly; None for any other."""
    if column.type != pa.float64() and not pa.types.is_integer(column.type):
        return None
    values = np.asarray(column.to_numpy(), np.float64)[keep]
    limit = np.inf if column.type == pa.float64() else 1e15
    return None if (np.abs(values) >= limit).any() else Column("number", position, None, values)


def to_cells(column: Strings) -> Strings:
    """Return a column as text cells. A float32 gets its shortest spelling, so 0.1 stays 0.1."""
    text = column.cast(pa.string())
    if column.type == pa.float64():  # Arrow writes large numbers with an exponent, which makes an ID look rounded
        whole = pc.and_(pc.equal(column, pc.floor(column)), pc.less(pc.abs(column), 1e15))
        text = pc.if_else(whole, pc.if_else(whole, column, 0.0).cast(pa.int64()).cast(pa.string()), text)
    if pa.types.is_integer(column.type) or pa.types.is_floating(column.type) or pa.types.is_decimal(column.type):
        text = pc.binary_join_element_wise(STORED_NUMBER, text, "")
    return text.fill_null("")
