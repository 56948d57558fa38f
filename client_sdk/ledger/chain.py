"""The ledger's entries in their file, and its counter.

A file that only ever counts up, kept away from the ledger: a ledger that is behind it was restored from a backup.

It tells nothing where the counter was restored as well, or where both were deleted: so keep it on other storage.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from ...core.files import storage_errors, write_private
from ...errors import Corrupt
from ..storage.hash_chain import ChainedFile
from .entries import Entry, format_entry, parse_entry

HINT = "data were used that this ledger does not know of: restore the newer ledger, or give the datasets up"


def write_counter(path: Path, number: int, digest: bytes) -> None:
    """Remember, durably, how many entries there are and the last one's hash."""
    write_private(path, json.dumps({"entries": number, "sha256": digest.hex()}))


def read_counter(path: Path) -> tuple[int, bytes]:
    """What was remembered last; (0, b"") before the first time.

    Raises:
        Corrupt: the file holds something else.
    """
    try:
        with storage_errors(f"reading {path}"):
            if not path.exists():
                return 0, b""
            found = json.loads(path.read_bytes())
        return int(found["entries"]), bytes.fromhex(found["sha256"])
    except (ValueError, KeyError, TypeError) as error:
        raise Corrupt(f"{path} is no counter of a ledger", hint=HINT) from error


def require_not_older(path: Path, hashes: list[bytes]) -> None:
    """Check a ledger's hashes, the first entry's first, against the counter.

    Raises:
        Corrupt: the ledger is older than it was, or another one.
    """
    number, digest = read_counter(path)
    if number > len(hashes):
        raise Corrupt(f"the ledger has {len(hashes)} entries, {path} has counted {number}", hint=HINT)
    if number and hashes[number - 1] != digest:
        raise Corrupt(f"entry {number} of the ledger is not the one that {path} has counted", hint=HINT)


@dataclass(slots=True)
class Chain:
    """A ledger's file and its counter; threads and processes may share both, each with a chain of its own or not.

    Attributes:
        path: the file, whose lines hold an entry's JSON each; its folder is made when the ledger is first held.
        counter: the file of ``counter``.
    """

    path: Path
    counter: Path
    _file: ChainedFile[Entry] = field(init=False)

    def __post_init__(self) -> None:
        self._file = ChainedFile(self.path, parse_entry, HINT)

    def entries(self) -> tuple[Entry, ...]:
        """All entries, the first first; none where there is no ledger yet, and none is made.

        Raises:
            Corrupt, StoreError: as ``held``.
        """
        if not self.path.exists():
            require_not_older(self.counter, [])
            return ()
        with self.held() as entries:
            return entries

    @contextmanager
    def held(self) -> Iterator[tuple[Entry, ...]]:
        """All entries, the first first, while nobody else appends any.

        Raises:
            Corrupt: a line was changed, or the file is older than it was.
            StoreError: it cannot be read.
        """
        with self._file.lock():
            require_not_older(self.counter, self._file.hashes)
            yield tuple(self._file.entries)

    def append(self, new: Entry) -> None:
        """Add an entry to a ledger that is held; it is on the disk when this returns.

        Raises:
            StoreError: it may be there or not.
        """
        self._file.append(format_entry(new).encode())
        # Only now: a counter ahead of a ledger whose last line was cut off would look like a backup.
        write_counter(self.counter, len(self._file.hashes), self._file.last)

    @property
    def hashes(self) -> tuple[str, ...]:
        """Of each entry read, in hex: who has noted one can tell later whether all before it still stands."""
        return tuple(digest.hex() for digest in self._file.hashes)
