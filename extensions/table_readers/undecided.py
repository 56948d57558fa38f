"""Find cells such as "none" or "unknown", which in an outcome may mean no event, an event or a missing value."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import pyarrow.compute as pc

from ...columns.cells import to_key
from .cells import collect_spellings
from .grid import flag
from .strings import find_among
from .table import Table
from .vocabulary import BOOLEANS, MISSING_UNLESS_TEXT, WRITTEN_FOR_EMPTY

BLANK = ""
_UNKNOWN = MISSING_UNLESS_TEXT - {"none"}
_FALSE = {to_key(0), *(word for word, truth in BOOLEANS.items() if not truth)}


class Undecided(NamedTuple):
    """A word whose meaning no option states, with the name and the type of the column that has it."""

    column: str
    kind: str
    word: str

    def explain(self) -> str:
        """Name the options that state the word's meaning."""
        cell = f"{self.column}:{self.word}"
        if self.kind == "date":
            return (
                f"{self.column} has {self.word!r}: add {flag('keep', cell)} if it happened on an unknown date, "
                f"or {flag('missing', cell)} if it did not happen"
            )
        found, fix = repr(self.word), f"add {flag('replace', f'{cell}=VALUE')}"
        if self.word == BLANK:
            found = "only one value besides empty cells"
        if self.kind == "derived":
            fix = "use coalesce in its expression"
        return f"{self.column} has {found}: {fix} if that means a value such as no, or else add {flag('missing', cell)}"


def list_words(table: Table, name: str) -> list[Undecided]:
    """Return the undecided words of a column, or of the columns that it is derived from."""
    column = table.get_column(name)
    words = list(column.missing_as)
    if column.kind == "text":
        distinct = pc.unique(pc.drop_null(column.text_D))
        words += distinct.filter(find_among(pc.utf8_lower(distinct), MISSING_UNLESS_TEXT)).to_pylist()
    decided = _list_decided(table, name) | WRITTEN_FOR_EMPTY
    # A number is missing only because an option or the file says so.
    words = [word for word in words if word.lower() not in decided and not word[-1:].isdigit()]
    return [*map(Undecided._make, column.input_words), *(Undecided(name, column.kind, word) for word in words)]


def list_undecided(table: Table, name: str) -> list[Undecided]:
    """Return ``list_words``, or else the empty cells of a column that seems to mark only the events."""
    words, column = list_words(table, name), table.get_column(name)
    if words:
        return words
    if not table.find_present(name).any():
        return []
    if not marks_only_events(table, name):
        return []
    if column.is_derived:
        return [Undecided(name, "derived", BLANK)]
    written = [word for word in column.missing_as if word.lower() not in _list_decided(table, name)]
    return [Undecided(name, column.kind, word) for word in written or [BLANK]]


def explain_all(words: Sequence[Undecided]) -> str:
    """Name the options that state the meaning of each word."""
    return "; ".join(one.explain() for one in words)


def _list_decided(table: Table, name: str) -> set[str]:
    options = table.options
    words = [*collect_spellings(options.missing, name), *collect_spellings(options.keep, name)]
    return {word.lower() for word in words}


def marks_only_events(table: Table, name: str) -> bool:
    """Return whether a column has undecided empty cells, and at most one value, which is not a "no"."""
    if table.get_kind(name) == "date":
        return False
    column, decided = table.get_column(name), _list_decided(table, name)
    if BLANK in decided:
        return False
    gaps = {word.lower() for word in column.missing_as}
    if column.has_empty or not gaps:
        gaps.add(BLANK)
    if gaps <= decided:
        return False
    present = table.find_present(name)
    if present.all():
        return False
    keys = set()
    for value in set(table.values(name)[present].tolist()):
        if to_key(value) in _UNKNOWN:
            continue
        keys.add(to_key(value))
        if len(keys) > 1:
            return False
    return keys.isdisjoint(_FALSE)
