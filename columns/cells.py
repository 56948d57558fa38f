"""Interpret table cells as missing values, numbers or categories, however the table was read.

Each cell is interpreted by itself, never by a type inferred from its column, so one record cannot change how another
is counted. The sensitivity of a query relies on this.

Error messages are sent to the server and name no row or value. Hints stay at the site and do.

Shape suffixes: R records.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from ..core.booleans import BOOLEANS
from ..errors import ConfigError

Values = npt.NDArray[Any] | Sequence[Any]

_INVISIBLE = dict.fromkeys(map(ord, "\ufeff\u200b\u200e\u200f\u2060\u00ad"))
MISSING_NUMBERS = frozenset({"", ".", "na", "n/a", "#n/a", "<na>", "null", "none"})
_BOOLEANS = {"true": 1, "false": 0}
_NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d{1,3})?")
_MAX_WHOLE_LENGTH = 1000
_PIECE = re.compile(r"(?s).{1,200}[^\x00-\x7f]{0,200}")  # ends before an ASCII character, if one is near
_INTEGER_AS_FLOAT = re.compile(r"^(-?\d+)\.0+$")
_PADDED_CODE = re.compile(r"\d+\.\d*[1-9]0+|\d{3}\.00")  # programs write 1.0 and 1.00 for 1, but ICD-9 has 250.00
_MAX_PADDING = 8
_NUMBER_TYPES = (int, float, Decimal, np.integer, np.floating, np.bool_)
_MAX_LISTED_COLUMNS = 50


def normalise(value: object) -> str:
    """Return a cell as text in Unicode form NFKC, trimmed, with single spaces and no zero-width characters."""
    text = value.decode(errors="surrogateescape") if isinstance(value, bytes) else str(value)
    if not text.isascii():
        text = to_normal_form("NFKC", text.translate(_INVISIBLE))
    return " ".join(text.split())


def to_normal_form(form: Literal["NFC", "NFKC"], text: str) -> str:
    """Return ``unicodedata.normalize``, which alone takes quadratic time for a long run of combining marks."""
    pieces = [text] if len(text) <= _MAX_WHOLE_LENGTH else _PIECE.findall(text)
    return "".join(unicodedata.normalize(form, piece) for piece in pieces)


def to_array(values: Values) -> npt.NDArray[Any]:
    """Convert a column to an array without changing any cell. Masked cells become None."""
    if isinstance(values, list | tuple):
        return np.fromiter(values, object, len(values))
    if isinstance(values, np.ma.MaskedArray):
        return np.array(values.tolist(), object)
    dtype = getattr(values, "dtype", None)
    # numpy would turn nullable integers into floats, which rounds long codes.
    nullable = not isinstance(dtype, np.dtype) and getattr(dtype, "kind", None) in ("i", "u")
    return np.asarray(values, object if nullable else None)


def find_column(records: Mapping[str, Values], name: str) -> Values:
    """Return the column with this name, or else the only one whose normalised name is the same.

    Raises:
        ConfigError: there is no such column.
    """
    if name in records:
        return records[name]
    matches = [key for key in records if normalise(key).strip('"') == normalise(name)]
    if len(matches) == 1:
        return records[matches[0]]
    names = [str(key) for key in records]
    hint = f"the columns are {', '.join(repr(key[:200]) for key in names[:_MAX_LISTED_COLUMNS]) or 'none'}"
    hint += ", …" if len(names) > _MAX_LISTED_COLUMNS else ""
    for separator, word in ((";", "semicolons"), ("\t", "tabs"), ("|", "vertical bars")):
        if any(separator in key and name in key for key in names):
            hint += f"; the file is separated by {word}: read it with sep={separator!r}"
            hint += ", and with decimal=',' if it has decimal commas"
    raise ConfigError(f"there is no column {name!r}", hint=hint)


def find_present(column_R: npt.NDArray[Any]) -> npt.NDArray[np.bool_]:
    """Mark the cells that have a value: all but None, NaN, NaT, ``pandas.NA`` and blank text."""
    if column_R.dtype.kind in "biufmM":
        return np.asarray(~np.isnan(column_R))
    return np.fromiter(map(_is_present, column_R), np.bool_, len(column_R))


def parse_numbers(column_R: npt.NDArray[Any], name: str) -> npt.NDArray[np.float64]:
    """Convert a column to float64, with NaN for missing values.

    Raises:
        ConfigError: a cell is neither a number nor missing.
    """
    if column_R.dtype.kind in "biuf":
        return column_R.astype(np.float64)
    numbers_R = np.empty(len(column_R))
    for row, value in enumerate(column_R):
        try:
            numbers_R[row] = parse_number(value)
        except (ValueError, TypeError, OverflowError):
            shown = str(value)[:80]
            fix = "convert it to a number or to None in the function that reads the records"
            if re.search(r"\d,\d", shown):
                fix = "read decimal commas with decimal=',' and thousands separators with thousands=','"
            raise ConfigError(
                f"column {name!r} has a value that is not a number",
                hint=f"row {row + 1} (not counting the header) is {shown!r}: {fix}",
            ) from None
    return numbers_R


def match_categories(categories: Sequence[str], values_R: Values) -> npt.NDArray[np.int64]:
    """Return the index of each cell's category, or ``len(categories)`` if none matches or several match equally well.

    The exact spelling is tried first, then normalised text, then the numeric value. Text is not compared by numeric
    value, because "250.1" and "250.10" can be different codes.
    """
    other = len(categories)
    exact = {category: index for index, category in enumerate(categories)}
    loose: dict[str | Decimal, int] = {}
    for index, category in enumerate(categories):
        for key in _make_keys(category, numeric=True):
            loose[key] = other if key in loose else index
    cache: dict[tuple[type, str], int] = {}

    def match(value: object) -> int:
        if (text := str(value)) in exact:
            return exact[text]
        if (cell := (type(value), text)) not in cache:
            keys = _make_keys(value, numeric=isinstance(value, _NUMBER_TYPES))
            cache[cell] = next((loose[key] for key in keys if key in loose), other)
        return cache[cell]

    return np.fromiter(map(match, values_R), np.int64, len(values_R))


def to_number(value: object) -> float:
    """Return a cell as a number, or NaN if it is missing or not a number."""
    with suppress(ValueError, TypeError, OverflowError):
        return parse_number(value)
    return math.nan


def to_key(value: object) -> str:
    """Return the text by which a value is compared. Case and spacing are ignored; 1, "1.0" and true are equal."""
    number = to_number(value)
    return repr(number + 0.0) if math.isfinite(number) else normalise(value).casefold()


def to_code(value: object) -> str:
    """Return the ``to_key`` of a category, except that text keeps its last zeros: "250.10" is not "250.1"."""
    if isinstance(value, str | bytes) and _PADDED_CODE.fullmatch(text := normalise(value)):
        return text
    return to_key(value)


def list_codes(value: object) -> list[str]:
    """Return each ``to_code`` that a value matches. A number has lost its last zeros, so it matches any of them."""
    padded = () if isinstance(value, str | bytes) else (to_key(value) + "0" * n for n in range(1, _MAX_PADDING))
    return [to_code(value), *filter(_PADDED_CODE.fullmatch, padded)]


def find_categories(column_R: npt.NDArray[Any], categories: Sequence[str | float]) -> npt.NDArray[np.int64]:
    """Return the index of each cell's category, or -1 if the cell is missing or matches none.

    A reader turns a column of "yes" and "no" into 1 and 0, so these numbers also match such words.
    """
    indices = {code: index for index, category in enumerate(categories) for code in list_codes(category)}
    truths = {index: to_key(BOOLEANS[key]) for key, index in indices.items() if key in BOOLEANS}
    indices = {key: index for index, key in truths.items() if list(truths.values()).count(key) == 1} | indices
    return map_cells(column_R, lambda cell: max(indices.get(one, -1) for one in list_codes(cell)), -1).astype(np.int64)


def map_cells(column_R: npt.NDArray[Any], function: Callable[[Any], float], missing: float) -> npt.NDArray[Any]:
    """Apply a function to each cell that has a value, once per distinct cell."""
    if column_R.dtype.kind in "biufmM":
        distinct, index_R = np.unique(column_R, return_inverse=True)
    else:
        seen: dict[tuple[type, str], int] = {}
        cells = (seen.setdefault((type(value), str(value)), len(seen)) for value in column_R)
        index_R = np.fromiter(cells, np.int64, len(column_R))
        distinct = column_R[np.unique(index_R, return_index=True)[1]]
    pairs = zip(distinct, find_present(distinct), strict=True)
    return np.array([function(value) if present else missing for value, present in pairs], np.float64)[index_R]


def _make_keys(value: object, *, numeric: bool) -> list[str | Decimal]:
    """Return what a cell or a category is compared by, best match first."""
    text = _INTEGER_AS_FLOAT.sub(r"\1", normalise(value))
    if text.lower() in _BOOLEANS:
        return [text.lower(), Decimal(_BOOLEANS[text.lower()])]
    return [text, Decimal(text)] if numeric and _NUMBER.fullmatch(text) else [text]


def _is_present(value: Any) -> bool:
    if isinstance(value, str | bytes):
        return bool(normalise(value))
    try:
        return value is not None and bool(value == value)  # NaN and NaT differ from themselves
    except TypeError:  # pandas.NA has no truth value
        return False
    except ValueError:  # neither has an array, but it is a value
        return True


def parse_number(value: Any) -> float:
    """Return one cell as a number, or NaN if it is missing. Raise ValueError or TypeError if it is neither."""
    if isinstance(value, str | bytes):
        text = normalise(value).lower().replace("\u2212", "-")
        return math.nan if text in MISSING_NUMBERS else float(_BOOLEANS.get(text, text))
    if not _is_present(value):
        return math.nan
    if isinstance(value, np.datetime64 | np.timedelta64):  # float() would give nanoseconds
        raise TypeError("a date or a duration has no unit as a number")
    return float(value)


def read_numbers(column_R: npt.NDArray[Any]) -> npt.NDArray[np.float64]:
    """Convert a column to float64, with NaN for every cell that is not a number."""
    if column_R.dtype.kind in "biuf":
        return column_R.astype(np.float64)
    return map_cells(column_R, to_number, math.nan).astype(np.float64)
