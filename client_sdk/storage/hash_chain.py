"""A file of lines, each hashed with the one before: appended, and never changed unnoticed."""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Generic, TypeVar

from ...core.files import is_fsync_enabled, private_folder, storage_errors, sync_folder
from ...errors import Corrupt

GENESIS_HASH: Final = bytes(32)  # stands for the hash before the first line
T = TypeVar("T")


@dataclass(slots=True)
class ChainedFile(Generic[T]):
    """Threads and processes may share the file, each with an object of its own or not.

    A line is a SHA-256 in hex, a space, and a text. Hashed are the 32 bytes of the hash before, at first zeros, and the
    text. What follows the last whole line was cut off in writing: it is no line, and makes room for the next.

    Attributes:
        path: its folder is made when the file is first held.
        read: makes an entry of a line's text, or raises Corrupt.
        hint: what to do about a file that was changed.
        entries: those that were read, the first first.
        hashes: of their lines.
    """

    path: Path
    read: Callable[[bytes], T]
    hint: str
    entries: list[T] = field(default_factory=list)
    hashes: list[bytes] = field(default_factory=list)
    _num_bytes: int = 0  # of whole lines; these were checked, and are not read again

    @contextmanager
    def lock(self) -> Iterator[None]:
        """All entries are read, and nobody else appends any.

        Raises:
            Corrupt: a line was changed, or the file is shorter than it was.
            StoreError: it cannot be read.
        """
        folder = private_folder(self.path.parent)
        with storage_errors(f"locking {folder}"):
            descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            self._read()
            yield
        finally:
            os.close(descriptor)

    @property
    def last(self) -> bytes:
        """The hash with which the next line is hashed."""
        return self.hashes[-1] if self.hashes else GENESIS_HASH

    def append(self, text: bytes) -> None:
        """Add an entry's text, without line breaks, to a file that is held; it is on the disk when this returns.

        Raises:
            StoreError: it may be there or not.
        """
        digest = hash_line(self.last, text)
        written = b"%s %s\n" % (digest.hex().encode(), text)
        with storage_errors(f"writing {self.path}"), open(self.path, "ab", opener=_private) as file:
            file.truncate(self._num_bytes)
            file.write(written)
            file.flush()
            if is_fsync_enabled():
                os.fsync(file.fileno())
            sync_folder(self.path.parent)
        self._take(text, digest)

    def _read(self) -> None:
        """What others have appended, or all that there is."""
        with storage_errors(f"reading {self.path}"), open(self.path, "a+b", opener=_private) as file:
            if file.seek(0, os.SEEK_END) < self._num_bytes:
                raise Corrupt(f"{self.path} is shorter than it was", hint=self.hint)
            file.seek(self._num_bytes)
            *lines, _cut_off = file.read().split(b"\n")
        followed = read_valid_prefix(lines, self.last)
        for text, digest in followed:
            self._take(text, digest)
        if len(followed) < len(lines):
            number = len(self.hashes) + 1
            raise Corrupt(f"{self.path}: line {number} was changed, or one before it is missing", hint=self.hint)

    def _take(self, text: bytes, digest: bytes) -> None:
        self.entries.append(self.read(text))
        self.hashes.append(digest)
        self._num_bytes += 2 * len(digest) + len(b" ") + len(text) + len(b"\n")


def read_valid_prefix(lines: Iterable[bytes], last: bytes = GENESIS_HASH) -> list[tuple[bytes, bytes]]:
    """Text and hash of each line, up to the first that does not follow from those before.

    Args:
        last: the hash of the line before them.
    """
    found = []
    for line in lines:
        digest, _, text = line.partition(b" ")
        last = hash_line(last, text)
        if digest != last.hex().encode():
            break
        found.append((text, last))
    return found


def hash_line(previous: bytes, text: bytes) -> bytes:
    """A line's hash: of the one before it, and its text."""
    return hashlib.sha256(previous + text).digest()


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
