"""Inspect the XML of an .xlsx worksheet for what calamine does not report.

calamine returns error cells and formulas without a result as blank cells. It also allocates the whole rectangle between
a sheet's outermost cells, so the extent is checked first.
"""

from __future__ import annotations

import html
import posixpath
import re
from functools import reduce
from zipfile import ZipFile

from ..grid import too_large
from ..numbers import NO_SAVED_RESULT

MAX_SHEET_CELLS = 50_000_000

_CHUNK_BYTES = 1 << 22
_REFERENCE = re.compile(rb"""\sr=["']([A-Za-z]+)(\d+)["']""")
_SPECIAL = re.compile(rb"""\st=["']e["']|<(?:\w+:)?f[\s>/]""")
_CELL = re.compile(rb"<(?:\w+:)?c(\s[^>]*)?(?<!/)>(.*?)</(?:\w+:)?c>", re.DOTALL)
_VALUE = re.compile(rb"<(?:\w+:)?v(?:\s[^>]*)?>([^<]+)<")
_ROW_END = re.compile(rb".*</(?:\w+:)?row>", re.DOTALL)


def find_hidden_faults(archive: ZipFile, sheet: str) -> dict[tuple[int, int], str]:
    """Return the text that stands for each error cell and unsaved formula, by row and column counted from 0.

    Raises:
        ConfigError: the sheet's extent is too large.
        KeyError: a part of the workbook is absent.
    """
    workbook = archive.read("xl/workbook.xml").decode(errors="replace")
    # Libraries that cannot calculate store 0 as each result, and ask the spreadsheet program to recalculate.
    stale = re.search(r"""fullCalcOnLoad=["'](1|true)""", workbook) is not None
    faults: dict[tuple[int, int], str] = {}
    height = width = 0
    with archive.open(_find_part(archive, workbook, sheet)) as file:
        pending = b""
        while data := file.read(_CHUNK_BYTES):
            end = found.end() if (found := _ROW_END.match(data)) else 0
            if not end:
                pending += data
                if len(pending) > 16 * _CHUNK_BYTES:
                    raise too_large(f"{16 * _CHUNK_BYTES >> 20} MiB in one row")
                continue
            rows, pending = pending + data[:end], data[end:]
            # A self-closing cell has only a style, and calamine ignores it.
            if cells := re.findall(rb"""\sr=["']([A-Za-z]+)(\d{1,9})["'][^>]*(?<!/)>""", rows):
                letters, numbers = zip(*cells, strict=True)
                height = max(height, *map(int, set(numbers)))
                width = max(width, *(_index_column(one[:8]) + 1 for one in set(letters)))
            if height * width > MAX_SHEET_CELLS:
                raise too_large(f"{MAX_SHEET_CELLS:,} cells between A1 and the last cell of a worksheet")
            if _SPECIAL.search(rows):
                faults.update(_list_faults(rows, stale))
    return faults


def _list_faults(rows: bytes, stale: bool) -> dict[tuple[int, int], str]:
    faults = {}
    for cell in _CELL.finditer(rows):
        if not _SPECIAL.search(cell[0]) or not (reference := _REFERENCE.search(cell[1] or b"")):
            continue
        position, value = (int(reference[2]) - 1, _index_column(reference[1])), _VALUE.search(cell[2])
        if value and re.search(rb"""\st=["']e["']""", cell[1]):
            faults[position] = value[1].decode(errors="replace")
        elif (stale and value[1] == b"0") if value else not re.search(rb"""\st=["'](str|inlineStr)["']""", cell[1]):
            faults[position] = NO_SAVED_RESULT
    return faults


def _index_column(letters: bytes) -> int:
    return reduce(lambda number, letter: 26 * number + letter - ord("A") + 1, letters.upper(), 0) - 1


def _list_elements(xml: str, tag: str) -> list[dict[str, str]]:
    elements = re.findall(rf"""<(?:\w+:)?{tag}\s((?:[^>"']|"[^"]*"|'[^']*')*)>""", xml)
    attribute = re.compile(r"""(\w+)=(["'])(.*?)\2""")
    return [{key: html.unescape(value) for key, _, value in attribute.findall(one)} for one in elements]


def _find_part(archive: ZipFile, workbook: str, sheet: str) -> str:
    relations = archive.read("xl/_rels/workbook.xml.rels").decode(errors="replace")
    ids = {one["name"]: one["id"] for one in _list_elements(workbook, "sheet")}
    targets = {one["Id"]: one["Target"] for one in _list_elements(relations, "Relationship")}
    return posixpath.normpath(posixpath.join("/xl", targets[ids[sheet]])).lstrip("/")
