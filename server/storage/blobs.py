"""Model files by their digest, and the updates that a round has received.

A file that is hashed while it is written, and appears whole or not at all.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import threading
from collections.abc import Iterator, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

from ...core.files import atomic_write, hash_file, sha256_file, storage_errors, sync_folder
from ...errors import Corrupt, NotFound


@dataclass(frozen=True, slots=True)
class Blobs:
    """Files under ``folder``, each named by the hex SHA-256 of its content; whole or absent."""

    folder: Path

    def path(self, sha256: str) -> Path:
        """Where the blob is.

        Raises:
            NotFound: there is no such blob.
        """
        path = self.folder / sha256
        if not path.is_file():
            raise NotFound(f"there is no model {sha256[:12]}…")
        return path

    def require_intact(self, sha256: str) -> None:
        """Read a blob once and make sure that it is what its name says.

        Raises:
            Corrupt: it is not, or it is gone.
        """
        path = self.folder / sha256
        seen = sha256_file(path) if path.is_file() else "missing"
        if seen != sha256:
            raise Corrupt(
                f"the stored model {path} is damaged: its digest is {seen[:12]}",
                hint="restore the file from a backup and resume the run",
            )

    def scratch(self, name: str) -> Path:
        """A path for a file in the making; ``adopt`` makes it a blob, a restart removes it."""
        return self.folder / f"{name}.part"

    def adopt(self, scratch: Path, sha256: str) -> Path:
        """Give a finished, synced scratch file its final name."""
        path = self.folder / sha256
        with storage_errors(f"storing model {sha256[:12]}…"):
            os.replace(scratch, path)
            sync_folder(self.folder)
        return path

    def keep_only(self, wanted: Set[str]) -> None:
        """Remove every finished blob whose digest is not wanted."""
        for path in self.folder.iterdir():
            if path.name not in wanted and "." not in path.name:
                path.unlink(missing_ok=True)

    def sweep(self) -> None:
        """Remove what a killed process left half-written. Only at start-up, before any work."""
        for path in self.folder.iterdir():
            if "." in path.name:
                path.unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class Inbox:
    """The updates received: ``folder/run/round/site``, and ``site~….part`` while they arrive.

    No site's name holds a "~", so one site's parts are never taken for another's.
    """

    folder: Path
    # Round folder -> site -> its partial files. Listing the folder for each upload would be quadratic in the cohort.
    _partials: dict[Path, dict[str, set[Path]]] = field(default_factory=dict, init=False, compare=False, repr=False)
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False, compare=False, repr=False)

    def update(self, run: str, round: int, site: str) -> Path:
        """Where a site's complete update of a round is, or will be."""
        return self.folder / run / str(round) / site

    def sums(self, run: str, round: int, site: str) -> Path:
        """Where a site's shares of sums are, or will be, if they are too long for a message."""
        return self.folder / run / str(round) / f"{site}~sums"

    def relay_folder(self, run: str, round: int) -> Path:
        """Where lies what sites send each other in a round."""
        return self.folder / run / str(round) / "~parcels"

    def partial(self, run: str, round: int, site: str, sha256: str) -> Path:
        """Where an update is gathered; another digest is another file, so parts never mix."""
        return self.folder / run / str(round) / f"{site}~{sha256[:16]}.part"

    def open_partial(self, run: str, round: int, site: str, sha256: str) -> tuple[int, hashlib._Hash]:
        """Make room for a partial update; its size so far and the hash over it."""
        path = self.partial(run, round, site, sha256)
        with storage_errors(f"receiving the update of {site}"):
            path.parent.mkdir(parents=True, exist_ok=True)
            with self._lock:
                partials = self._index_partials(path.parent)
                for other in partials.get(site, set()) - {path}:
                    other.unlink(missing_ok=True)
                partials[site] = {path}
                path.touch()
            return hash_file(path)

    def _index_partials(self, folder: Path) -> dict[str, set[Path]]:
        partials = self._partials.get(folder)
        if partials is None:
            partials = {}
            for path in folder.glob("*~*.part"):  # left before a restart
                partials.setdefault(path.name.partition("~")[0], set()).add(path)
            self._partials[folder] = partials
        return partials

    def forget_round(self, run: str, round: int) -> None:
        """Remove all updates of a round."""
        shutil.rmtree(self.folder / run / str(round), ignore_errors=True)
        self._partials.pop(self.folder / run / str(round), None)

    def forget_run(self, run: str) -> None:
        """Remove all updates of a run."""
        shutil.rmtree(self.folder / run, ignore_errors=True)
        for folder in list(self._partials):
            if folder.parent.name == run:
                self._partials.pop(folder, None)

    def rounds(self) -> Iterator[tuple[str, int]]:
        """The (run, round) pairs for which anything is kept."""
        for run in self.folder.iterdir():
            for round in run.iterdir():
                with suppress(ValueError):
                    yield run.name, int(round.name)


@dataclass(frozen=True, slots=True)
class WrittenFile:
    """A file that is complete, and the hex SHA-256 of its content."""

    path: Path
    sha256: str


@dataclass(frozen=True, slots=True)
class HashedFile:
    """The file while it is written."""

    path: Path
    file: BinaryIO
    hash: Any = field(default_factory=hashlib.sha256)

    def write(self, data: bytes | memoryview) -> None:
        """Append bytes."""
        self.hash.update(data)
        self.file.write(data)

    @property
    def written(self) -> WrittenFile:
        """What it is once it is complete."""
        return WrittenFile(self.path, self.hash.hexdigest())


@contextmanager
def hashed_file(path: Path) -> Iterator[HashedFile]:
    """Write a file durably; it takes the path's place when the block ends without an error."""
    with atomic_write(path) as file:
        yield HashedFile(path, file)
