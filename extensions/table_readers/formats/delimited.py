"""Split a delimited text file into cells.

Arrow parses each chunk. A chunk with rows of unequal length goes to the ``csv`` module instead, so that title rows and
footnotes slow down only their own chunk.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, tee
from typing import IO, Literal

import numpy as np
import pyarrow as pa
import pyarrow.csv as arrow_csv

from ....client_sdk.policy.tables.options import ReadOptions
from ....errors import ConfigError
from ..grid import HEAD_ROWS, MAX_COLUMNS, MEMORY_POOL, Block, Strings, make_block, name_column, too_large
from ..header import find_header_row, score_header
from ..parallel import map_in_threads
from ..strings import find_matches, get_bytes
from .encoding import MAX_ROW_BYTES, NOT_A_TABLE, Utf8Chunks

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
_ONE_COLUMN = "\x1f"  # the delimiter of a file that has none
_END = "\x1eend"  # a row appended to a chunk; it stays a row only if the chunk ends outside quotation marks
_SEP_LINE = re.compile(rb'(?i)"?sep=([\t -~])"?[,;\t]*(\r\n?|\n)')
_MARKUP = re.compile(rb"(?i)\s*(<\?xml|<!doctype|<html|<table|%PDF|[\[{]\s*[{\"].*\":)")
_PIECE_BYTES = 1 << 16
_MAX_PADDED_CELLS = 1 << 20


class DelimitedFile:
    """A CSV or similar file, as a ``Grid``. ``headers`` are the requested ones, which help to find the delimiter."""

    def __init__(self, file: IO[bytes], max_bytes: int, headers: Sequence[str], options: ReadOptions) -> None:
        csv.field_size_limit(max(csv.field_size_limit(), 2 * MAX_ROW_BYTES))
        self.text, self._options = Utf8Chunks(file, max_bytes, options.encoding), options
        chunks = iter(self.text)
        first = next(chunks, b"")
        if _MARKUP.match(first[:1000]):
            raise ConfigError(NOT_A_TABLE, hint="it is HTML, XML, JSON or PDF; open it and save the table as CSV")
        declared = options.delimiter
        if line := _SEP_LINE.match(first):  # Excel hides this line, so it is not counted as a row
            declared, first = declared or line[1].decode(), first[line.end() :]
        self._chunks, self._padded = chain([first], chunks), False
        self.delimiter = declared or self._choose_delimiter(first, headers)
        # Arrow cannot skip the space in `a, "b, c"`.
        self._padded = self.delimiter != " " and b'"' in first and f'{self.delimiter} "'.encode() in first
        self.head = self._read_head(first, self.delimiter)

    def describe(self) -> str:
        """Describe the format."""
        name = DELIMITERS.get(self.delimiter, repr(self.delimiter))
        return f"{self.text.describe()} text" + ("" if self.delimiter == _ONE_COLUMN else f", separated by {name}")

    def read_blocks(self, header_row: int) -> Iterator[Block]:
        """Yield the rows below the header."""
        width, row, rest = self._choose_width(header_row), header_row + 1, b""
        first = next(self._chunks)
        lines, recorded = tee(_split_lines(first))
        reader = self._parse(lines, self.delimiter)
        list(islice(reader, header_row))
        consumed = "".join(islice(recorded, reader.line_num)).encode()  # type: ignore[attr-defined]
        chunks = chain([first[len(consumed) :]], self._chunks)
        for chunk, columns in map_in_threads(lambda one: (one, self._parse_columns(one, width)), chunks):
            if rest:  # the chunk starts inside a quoted cell, so parsing it alone was wrong
                columns = self._parse_columns(rest + chunk, width)
            whole = [Block(row, columns, {})] if columns else []
            for piece in [chunk] if whole or rest else _divide(chunk):
                piece = rest + piece
                blocks: Iterable[Block] = whole or self._split_with_arrow(piece, row, width)
                blocks, rest = (blocks, b"") if blocks else self._split_with_csv(piece, row, width)
                for block in blocks:
                    if b'"' in piece:
                        self._check_line_breaks(block)
                    if not piece.endswith((b"\n", b"\r")):
                        self._check_last_row(block)
                    row += len(block.columns[0])
                    yield block
            if len(rest) > MAX_ROW_BYTES:
                break
        if rest:
            raise ConfigError(
                "a quotation mark in the table is never closed",
                hint=f"it is in row {row}, and a row may have {MAX_ROW_BYTES >> 20} MiB; if quotation marks are "
                "ordinary characters in this file, add --no-quotes",
            )

    def _check_last_row(self, block: Block) -> None:
        """Refuse a short record that ends the file without a line break."""
        index = len(block.columns[0]) - 1
        cells, row = block.ragged.get(index, []), block.first_row + index
        waived = "ragged-rows" in self._options.allow or row in self._options.skip_rows
        is_record = len(cells) > 1 and " " not in cells[0].strip()
        if is_record and len(cells) < len(block.columns) and not waived:
            raise ConfigError(
                "the file seems to be cut off",
                hint=f"it ends in the middle of row {row}; copy it again, or add --skip-row {row} or "
                "--allow ragged-rows",
            )

    def _parse(self, lines: Iterator[str], delimiter: str) -> Iterator[list[str]]:
        quoting: Literal[0, 3] = csv.QUOTE_MINIMAL if self._options.quotes else csv.QUOTE_NONE
        return csv.reader(lines, delimiter=delimiter, quoting=quoting, skipinitialspace=self._padded)

    def _read_head(self, sample: bytes, delimiter: str) -> list[list[str]]:
        head = list(islice(self._parse(_split_lines(sample), delimiter), HEAD_ROWS))
        if any(len(row) > MAX_COLUMNS for row in head):
            raise too_large(f"{MAX_COLUMNS:,} columns")
        return head

    def _choose_delimiter(self, sample: bytes, headers: Sequence[str]) -> str:
        """Return the delimiter that reveals most requested headers, and then gives most rows the header's length."""

        def score(delimiter: str) -> tuple[int, float, int]:
            head = self._read_head(sample, delimiter)
            number = find_header_row(head, headers, self._options.header_row)
            header, rows = head[number - 1] if number else [], [row for row in head[number:] if row]
            if len(header) < 2 and delimiter != _ONE_COLUMN:
                return -1, 0.0, 0
            fitting = sum(len(row) > 1 and abs(len(row) - len(header)) <= 1 for row in rows) / max(len(rows), 1)
            return score_header(header, headers)[0], round(fitting, 1), len(header)

        scores = {one: score(one) for one in DELIMITERS if one.encode() in sample}
        if not any(found == len(headers) > 1 for found, _, _ in scores.values()):
            scores = {_ONE_COLUMN: score(_ONE_COLUMN)} | scores
        return max(scores, key=scores.__getitem__)

    def _choose_width(self, header_row: int) -> int:
        """Return the usual number of cells, which differs from the header's if only one of them ends in a delimiter."""
        header = self.head[header_row - 1]
        named = max((index + 1 for index, cell in enumerate(header) if cell.strip()), default=1)
        lengths = Counter(len(row) for row in self.head[header_row:] if len(row) >= named)
        return lengths.most_common(1)[0][0] if lengths else named

    def _split_with_csv(self, chunk: bytes, row: int, width: int) -> tuple[Iterator[Block], bytes]:
        """Return the complete rows of a chunk, and the start of a row that continues in the next chunk."""
        lines = [*_split_lines(chunk), _END]
        reader = self._parse(iter(lines), self.delimiter)
        rows, ends = [], [0]
        for cells in reader:
            rows.append(cells)
            ends.append(reader.line_num)  # type: ignore[attr-defined]
        rows.pop()  # the end marker, or the unfinished row that has swallowed it
        step = max(1, _MAX_PADDED_CELLS // width)
        blocks = (make_block(row + start, rows[start : start + step], width) for start in range(0, len(rows), step))
        return blocks, "".join(lines[ends[-2] : -1]).encode()

    def _split_with_arrow(self, chunk: bytes, row: int, width: int) -> list[Block]:
        """Return the chunk as one block, or nothing if it needs ``_split_with_csv``."""
        columns = self._parse_columns(chunk, width)
        return [Block(row, columns, {})] if columns else []

    def _parse_columns(self, chunk: bytes, width: int) -> list[Strings]:
        """Return the columns of a chunk of whole rows of equal length, or nothing for any other chunk."""
        if self._padded or not chunk.endswith((b"\n", b"\r")):
            return []
        names = [str(index) for index in range(width)]
        if width > 64 and chunk.count(self.delimiter.encode()) * 8 < chunk.count(b"\n") * width:
            return []  # Arrow would expand each blank line to a full row
        quoted = self._options.quotes and b'"' in chunk
        content = chunk + (_END + self.delimiter * (width - 1) + "\n").encode() if quoted else chunk
        try:
            table = arrow_csv.read_csv(
                pa.BufferReader(content),
                arrow_csv.ReadOptions(column_names=names, use_threads=False, block_size=len(content) + 1),
                arrow_csv.ParseOptions(
                    delimiter=self.delimiter,
                    quote_char='"' if quoted else False,
                    newlines_in_values=quoted,
                    ignore_empty_lines=False,
                ),
                arrow_csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string()), check_utf8=False),
                memory_pool=MEMORY_POOL,
            )
        except pa.ArrowInvalid:
            return []
        if quoted and table.column(0)[-1].as_py() != _END:
            return []
        columns = (column.chunk(0) if column.num_chunks == 1 else column.combine_chunks() for column in table.columns)
        return [column[:-1] if quoted else column for column in columns]

    def _check_line_breaks(self, block: Block) -> None:
        """Refuse a cell that seems to hold whole rows, which is what a stray quotation mark produces."""
        if "line-breaks" in self._options.allow:
            return
        for position, column in enumerate(block.columns):
            data = get_bytes(column)
            if b"\n" not in data and b"\r" not in data:
                continue
            indices = np.flatnonzero(find_matches(column, r"[\r\n]"))
            for index, cell in zip(indices.tolist(), column.take(indices).to_pylist(), strict=True):
                breaks = len(re.findall(r"[\r\n]+", cell))
                # In prose, a space follows a comma or a semicolon.
                delimiters = cell.count(self.delimiter) - (0 if self._padded else cell.count(self.delimiter + " "))
                if delimiters and (delimiters >= breaks * (len(block.columns) - 1) or index in block.ragged):
                    raise ConfigError(
                        "a quoted cell seems to contain several rows",
                        hint=f"row {block.first_row + index}, column {name_column(position)} starts with a quotation "
                        "mark that is closed in a later line; add --no-quotes if quotation marks are ordinary "
                        "characters in this file, or --allow line-breaks if it is one cell",
                    )


def _split_lines(chunk: bytes) -> IO[str]:
    return io.TextIOWrapper(io.BytesIO(chunk), "utf-8", newline="")


def _divide(chunk: bytes) -> Iterator[bytes]:
    """Yield a chunk in pieces that end with a line."""
    start = 0
    while start < len(chunk):
        end = chunk.find(b"\n", start + _PIECE_BYTES) + 1 or len(chunk)
        yield chunk[start:end]
        start = end
