"""Remember the splits that ``split_records`` made by a key, whose repeats show that people have several records."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path

from ...task_source.callers import list_calling_files
from .keys import Keys

_INTERACTIVE = "<interactive>"


@dataclass(frozen=True, slots=True, eq=False)
class KeyedSplit:
    """The parts of one split.

    Attributes:
        sizes: The number of records in each part.
        keys: The distinct keys in each part.
    """

    sizes: tuple[int, ...]
    keys: tuple[Keys, ...] = field(repr=False)


_watchers: ContextVar[tuple[list[KeyedSplit], ...]] = ContextVar("foedus_split_watchers", default=())
_unwatched: deque[tuple[set[str], KeyedSplit]] = deque(maxlen=64)


def record_split(split: KeyedSplit) -> None:
    """Give a split to the running data functions. If none is running, keep it for the files that have called."""
    for found in _watchers.get():
        found.append(split)
    if not _watchers.get():
        _unwatched.append((_name_files(list_calling_files()), split))


def repeat_splits(splits: list[KeyedSplit]) -> None:
    """Give the splits behind a cached result to the running data functions."""
    for found in _watchers.get():
        found += [split for split in splits if split not in found]


@contextmanager
def watch_splits(latest: list[KeyedSplit]) -> Iterator[None]:
    """Replace ``latest`` with the splits of the block, if it makes any. A function with a cache splits only once."""
    found: list[KeyedSplit] = []
    token = _watchers.set((*_watchers.get(), found))
    try:
        yield
    finally:
        _watchers.reset(token)
        if found:
            latest[:] = found


def list_splits_of(files: Iterable[str]) -> list[KeyedSplit]:
    """Return the recent splits that these source files made outside a data function, as on being imported."""
    names = _name_files(files)
    return [split for callers, split in list(_unwatched) if callers & names]


def _name_files(files: Iterable[str]) -> set[str]:
    """Give all cells of a notebook one name. A caller further up that has no file, such as a launcher, is left out."""
    names = [file if Path(file).is_file() else _INTERACTIVE for file in files]
    return {*names[:1], *(name for name in names if name != _INTERACTIVE)}
