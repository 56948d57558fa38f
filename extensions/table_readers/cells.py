"""Tidy a column's cells and find its missing values. Each distinct cell is handled once."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass

import numpy as np
import pyarrow.compute as pc

from ...client_sdk.policy.tables.options import ReadOptions, list_settings
from ...columns.cells import normalise
from ...errors import ConfigError
from .buffer import RawColumn
from .grid import STORED_NUMBER, Indices, Mask, Strings, name_column, show
from .strings import (
    find_among,
    find_filled,
    find_other_bytes,
    find_substrings,
    get_edge_bytes,
    rewrite,
    select,
    to_mask,
)
from .vocabulary import MISSING, MISSING_UNLESS_TEXT, VALUES_AMONG_TEXT

_NUMBER_BYTES = b"0123456789.,-+' "
_TIDY_BYTES = bytes(byte for byte in range(32, 127) if byte not in b"='") + STORED_NUMBER.encode()
_PROTECTED = re.compile(r"""="([^"]*)"|'([-+]?\d[\d.,]*)""")  # how exports keep Excel from reading text as a number
_RAISED_DIGITS = re.compile(r"([¹²³⁰⁴-⁹₀-₉①-⑳¼-¾⅐-⅞]+)")  # NFKC would turn 10² into 102
_NO_BREAK_SPACES = "\u00a0\u202f"


@dataclass(frozen=True, slots=True)
class Cells:
    """The cells of one column, of which D are distinct, in R rows.

    Attributes:
        name: The column's name.
        position: Its index in the file.
        rows_R: The row numbers.
        codes_R: Each row's index in ``text_D``; None if few cells repeat, so that D equals R.
        text_D: The tidied cells.
        stored_D: The cells that the file stores as numbers, or that an option supplies. They have a decimal point.
        wordy_D: The cells that have more than digits, signs and separators.
        missing_D: The cells that are missing in a column of any type.
        unknown_D: The cells that are missing unless the column is text.
    """

    name: str
    position: int
    rows_R: Indices
    codes_R: Indices | None
    text_D: Strings
    stored_D: Mask
    wordy_D: Mask
    missing_D: Mask
    unknown_D: Mask

    def locate(self, mask_D: Mask) -> tuple[int, str]:
        """Return the row number and the text of the first marked cell."""
        index = int((mask_D if self.codes_R is None else mask_D[self.codes_R]).argmax())
        return int(self.rows_R[index]), self.text_D[index if self.codes_R is None else self.codes_R[index]].as_py()

    def refuse(self, mask_D: Mask, problem: str, fix: str) -> ConfigError:
        """Return an error whose hint points to the first marked cell."""
        row, text = self.locate(mask_D)
        num = int((mask_D if self.codes_R is None else mask_D[self.codes_R]).sum())
        more = f" ({num - 1:,} more in this column)" if num > 1 else ""
        return ConfigError(
            f"column {self.name!r} {problem}",
            hint=f"row {row}, column {name_column(self.position)} is {show(text)}{more}; {fix}",
        )

    def sample(self, mask_D: Mask, limit: int = 300) -> list[str]:
        """Return the marked cells of evenly spaced rows."""
        for step in (len(self.rows_R) // (10 * limit) + 1, 1):
            indices = np.arange(0, len(self.rows_R), step) if self.codes_R is None else self.codes_R[::step]
            if len(indices := indices[mask_D[indices]]) >= limit:
                break
        return list(self.text_D.take(indices[:: len(indices) // limit + 1]).to_pylist())


def prepare_cells(name: str, position: int, column: RawColumn, rows_R: Indices, options: ReadOptions) -> Cells:
    """Tidy a column's cells, and apply the options ``replace``, ``missing`` and ``keep``."""
    text, stored = column.text_D, np.zeros(len(column.text_D), np.bool_)
    wordy = find_other_bytes(text, _NUMBER_BYTES)
    if wordy.any() or find_substrings(text, " ", "'"):
        text, stored = _tidy(text)
    for replacements in list_settings(options.replace, name):
        new = {_tidy_cell(old): _tidy_cell(value) for old, value in replacements.items()}
        new = {spelling: value for old, value in new.items() for spelling in _spell_as_decimal(old)} | new
        replaced = find_among(text, new)
        text, stored = rewrite(text, replaced, new.__getitem__), stored | replaced
    if text is not column.text_D:
        wordy = find_other_bytes(text, _NUMBER_BYTES)
    last = get_edge_bytes(text, -1)
    missing, unknown = ~find_filled(text), np.zeros(len(text), np.bool_)
    if (candidates := ~missing & ((last < ord("0")) | (last > ord("9")))).any():  # no spelling ends in a digit
        lower = pc.utf8_lower(select(text, candidates))
        missing[candidates], unknown[candidates] = find_among(lower, MISSING), find_among(lower, MISSING_UNLESS_TEXT)
    if (spelled := missing & wordy).any():
        missing[spelled] = ~find_among(text.filter(spelled), VALUES_AMONG_TEXT)
        unknown |= spelled
    if kept := collect_spellings(options.keep, name):
        is_value = find_among(text, kept) & find_filled(text)
        missing, unknown = missing & ~is_value, unknown & ~is_value
    if declared := collect_spellings(options.missing, name):
        whole = [spelling for one in declared for spelling in _spell_as_decimal(one)]
        missing |= find_among(pc.utf8_lower(text), [one.lower() for one in (*declared, *whole)])
    return Cells(name, position, rows_R, column.codes_R, text, stored, wordy, missing, unknown & ~missing)


def collect_spellings(by_column: dict[str, tuple[str, ...]], name: str) -> Collection[str]:
    """Return the spellings that the option ``missing`` or ``keep`` lists for a column."""
    return {_tidy_cell(one) for spellings in list_settings(by_column, name) for one in spellings}


def _spell_as_decimal(cell: str) -> list[str]:
    """Return spellings of an integer such as 2.0 and 2,00. With three zeros, it could be thousands."""
    return [f"{cell}{mark}{zeros}" for mark in ".," for zeros in ("0", "00")] if cell[-1:].isdigit() else []


def _tidy(text: Strings) -> tuple[Strings, Mask]:
    """Return the cells as ``normalise`` would, and mark the stored numbers."""
    stored = np.zeros(len(text), np.bool_)
    found = find_substrings(text, STORED_NUMBER, " ", *_NO_BREAK_SPACES)
    if STORED_NUMBER in found:
        stored, text = to_mask(pc.starts_with(text, STORED_NUMBER)), pc.ascii_ltrim(text, STORED_NUMBER)
    for space in found & set(_NO_BREAK_SPACES):  # thousands separators, which would send every number through Python
        text = pc.replace_substring(text, space, " ")
    if found - {STORED_NUMBER}:
        text = pc.ascii_trim_whitespace(text)
    untidy = find_other_bytes(text, _TIDY_BYTES)
    if found and find_substrings(text, "  "):
        untidy |= to_mask(pc.match_substring(text, "  "))
    return rewrite(text, untidy, _tidy_cell), stored


def _tidy_cell(cell: str) -> str:
    if protected := _PROTECTED.fullmatch(cell):
        cell = protected[1] or protected[2] or ""
    if cell.isascii():
        return normalise(cell)
    parts = _RAISED_DIGITS.split(cell)
    text = "".join(part if index % 2 else normalise(f"|{part}|")[1:-1] for index, part in enumerate(parts)).strip()
    return re.sub(r"(?<=\d)’(?=\d)", "'", re.sub(r"^[−–](?=[\d.,])", "-", text))
