"""A cache of values that are read from one table each, and are dropped by every write to that table.

Without it, the server needs about 1.5 times the CPU time in ``benchmarks/load.py`` with 20 sites.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping
from typing import Any, TypeVar

T = TypeVar("T")

MAX_ENTRIES = 20_000  # per table, because sites choose some of the keys


class TableCache:
    """Cached values by table and key. Callers share the values, so they must not change them.

    ``Store`` reports each statement of a transaction and clears the cache on a rollback, so a value always equals what
    its query would return. That holds only for the database's sole writer, and the schema must have no triggers or
    cascades.

    Attributes:
        enabled: Whether values are kept. Set it only while no other connection writes.
    """

    def __init__(self) -> None:
        self.enabled = False
        self._tables: defaultdict[str, dict[Hashable, Any]] = defaultdict(dict)

    def get(self, table: str, key: Hashable, load: Callable[[], T], max_entries: int = MAX_ENTRIES) -> T:
        """Return the value of ``key``, calling ``load`` if it is not cached. ``load`` may read only ``table``."""
        try:
            value: T = self._tables[table][key]
        except KeyError:
            value = load()
            self.put(table, {key: value}, max_entries)
        return value

    def put(self, table: str, values: Mapping[Any, object], max_entries: int = MAX_ENTRIES) -> None:
        """Cache values that were just read from ``table`` or written to it. A full table is emptied first."""
        if self.enabled:
            entries = self._tables[table]
            if len(entries) >= max_entries:
                entries.clear()
            entries.update(values)

    def invalidate(self, table: str | None, only: Hashable | None = None) -> None:
        """Drop the values of a table that is being written, or ``only`` that key of it. None stands for any table."""
        if table is None:
            self.clear()
        elif only is None:
            self._tables.pop(table, None)
        else:
            self._tables[table].pop(only, None)

    def clear(self) -> None:
        """Drop all values."""
        self._tables.clear()
