"""CSV files that a spreadsheet can open safely: text is never taken for a formula."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Sequence

# The start of a formula. Spreadsheets in some locales also begin a new cell after a semicolon, a tab or a line break.
_FORMULA = re.compile(r"""(^|[;\t\r\n])(?=[\s"]*[=+\-@＝＋－＠])""")
_SIGNED_NUMBER = re.compile(r" *[+-][0-9.,]*[0-9]([eE][+-]?[0-9]+)? *")


def format_csv(header: Sequence[str], rows: Iterable[Iterable[object]]) -> bytes:
    """Return a file's content. Text that would run as a formula gets a leading apostrophe, and None is left blank."""
    writer = csv.writer(buffer := io.StringIO())
    writer.writerow(map(_escape, header))
    writer.writerows(map(_escape, row) for row in rows)
    text = buffer.getvalue()
    return text.encode("ascii" if text.isascii() else "utf-8-sig")  # Excel needs the mark


def _escape(cell: object) -> object:
    return _FORMULA.sub(r"\1'", cell) if isinstance(cell, str) and not _SIGNED_NUMBER.fullmatch(cell) else cell
