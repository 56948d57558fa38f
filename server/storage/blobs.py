"""File storage: content-addressed models (``Blobs``) and received updates (``Inbox``).

Both delete a file only once the commit that made it obsolete is durable. ``StateFiles`` decides whether their folders
hold the only copies or cache an object store.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, BinaryIO

from ...core.files import (
    atomic_write,
    hash_file,
    is_fsync_enabled,
    remove_path,
    sha256_file,
    start_writeback,
    storage_errors,
    sync_folder,
)
from ...errors import Corrupt, NotFound
from .objects.files import StateFiles

WRITEBACK_BYTES = 4 << 20  # written between two requests to start writing to disk


@dataclass(frozen=True, slots=True)
class Blobs:
    """A folder of atomically written files, each named by the hex SHA-256 of its content.

    The blobs of live runs are local, except for frozen tensors. Any other must be fetched through ``pin`` first.

    Attributes:
        candidates: The blobs that may be obsolete: those that were added, pinned or given up since the last removal.
    """

    folder: Path
    files: StateFiles = field(default_factory=StateFiles, compare=False, repr=False)
    candidates: set[str] = field(default_factory=set, init=False, compare=False, repr=False)
    _pinned: Counter[str] = field(default_factory=Counter, init=False, compare=False, repr=False)
    # The digests that each removal will delete after the next flush.
    _doomed: dict[object, set[str]] = field(default_factory=dict, init=False, compare=False, repr=False)

    def path(self, sha256: str) -> Path:
        """Return the path of a local blob, or raise NotFound."""
        path = self.folder / sha256
        if not path.is_file():
            raise NotFound(f"there is no model {sha256[:12]}…")
        return path

    def holds(self, sha256: str) -> bool:
        """Return whether a blob is stored, locally or not."""
        return self.files.holds(self.folder / sha256)

    def locate(self, sha256: str) -> Path:
        """Return the path of a blob that may have yet to be fetched, or raise NotFound."""
        return self.folder / sha256 if self.holds(sha256) else self.path(sha256)

    def measure(self, sha256: str) -> int:
        """Return the size of a blob without fetching it, or raise NotFound."""
        return sum(self.files.measure([self.locate(sha256)]).values())

    @contextmanager
    def pin(self) -> Iterator[BlobPins]:
        """Yield a scope whose blobs survive cleanup until the block exits. Commit what refers to them inside it."""
        with ExitStack() as stack:
            yield BlobPins(self, stack)

    def require_intact(self, sha256: str) -> None:
        """Hash a local blob, and raise Corrupt if it is missing or does not match its digest."""
        path = self.folder / sha256
        seen = sha256_file(path) if path.is_file() else "missing"
        if seen != sha256:
            raise Corrupt(
                f"the stored model {path} is damaged: its digest is {seen[:12]}",
                hint="restore the file from a backup and resume the run",
            )

    def scratch(self, name: str) -> Path:
        """Return a path for a temporary file. ``BlobPins.add`` turns it into a blob; a restart deletes it."""
        return self.folder / f"{name}.part"

    def list_scratch(self, run: str) -> list[Path]:
        """Return the temporary files of a run's interrupted aggregations."""
        return list(self.folder.glob(f"{run}-*.*"))

    def adopt(self, scratch: Path, sha256: str) -> Path:
        """Rename a complete, fsynced temporary file to its digest. A server uses ``BlobPins.add`` instead."""
        self.adopt_all([WrittenFile(scratch, sha256)])
        return self.folder / sha256

    def adopt_all(self, files: Iterable[WrittenFile], *, sync: bool = True) -> None:
        """Rename several complete, fsynced temporary files to their digests, and ``sync`` the folder."""
        with storage_errors("storing a model"):
            for file in files:
                self._spare({file.sha256})
                os.replace(file.path, self.folder / file.sha256)
            if sync:
                sync_folder(self.folder)

    def keep_only(self, wanted: Set[str], then: Callable[[], object] | None = None) -> None:
        """Remove every blob that is neither wanted nor pinned, after the next flush. Call ``then`` if that succeeds."""
        self.candidates.update(path.name for path in (*self.folder.iterdir(), *self.files.list_remote(self.folder)))
        self.remove_candidates(wanted, then)

    def remove_candidates(self, wanted: Set[str], then: Callable[[], object] | None = None) -> None:
        """Like ``keep_only``, but consider only the ``candidates``, without listing the folder."""
        unwanted = {name for name in self.candidates if name not in wanted and name.isalnum()}
        doomed = unwanted - self._pinned.keys()
        self.files.release(self.folder / name for name in doomed)
        self.candidates.intersection_update(unwanted - doomed)

        def delete() -> None:
            with storage_errors("removing obsolete models"):
                for name in self._doomed.pop(delete):
                    (self.folder / name).unlink(missing_ok=True)
            if then is not None:
                then()

        self._doomed[delete] = doomed
        self.files.after_flush(delete)

    def sweep(self) -> None:
        """Delete the temporary files left by a crash. This is safe only at start-up."""
        for path in self.folder.iterdir():
            if "." in path.name:
                remove_path(path)

    @contextmanager
    def protect(self, digests: Set[str]) -> Iterator[None]:
        """Exempt blobs from removal during the block, including one that still awaits its flush."""
        self._spare(digests)
        self._pinned.update(digests)
        try:
            yield
        finally:
            self._pinned.subtract(digests)
            for sha256 in digests:
                if not self._pinned[sha256]:
                    del self._pinned[sha256]

    def _spare(self, digests: Set[str]) -> None:
        self.candidates.update(digests)
        for doomed in self._doomed.values():
            doomed -= digests


@dataclass(frozen=True, slots=True)
class BlobPins:
    """The blobs that one operation adds or reads. Its methods wait out an outage of the object store."""

    blobs: Blobs
    _stack: ExitStack

    def keep(self, digests: Iterable[str]) -> None:
        """Protect blobs that a coming commit will refer to."""
        kept, blobs = set(digests), self.blobs
        self._stack.enter_context(blobs.protect(kept))
        self._stack.enter_context(blobs.files.keep_cached(blobs.folder / sha256 for sha256 in kept))

    async def add(self, files: Iterable[WrittenFile | None]) -> None:
        """Turn complete, fsynced temporary files into durable blobs, and ``keep`` them."""
        blobs, added = self.blobs, [file for file in files if file is not None]
        self.keep(file.sha256 for file in added)
        blobs.adopt_all(added, sync=False)
        if blobs.files.is_cache:
            try:
                async with asyncio.TaskGroup() as uploads:
                    for sha256 in {file.sha256 for file in added}:
                        uploads.create_task(self._upload(blobs.folder / sha256))
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None
        elif is_fsync_enabled():
            with storage_errors("storing a model"):
                await asyncio.to_thread(sync_folder, blobs.folder)

    async def fetch(self, digests: Iterable[str], *, patient: bool = True) -> None:
        """Make the stored ones among these blobs local, and protect them from eviction.

        Raises:
            Corrupt: An object is damaged or missing.
            StorageUnavailable: The object store is failing, and the call is not ``patient``.
        """
        for error in (await self.try_fetch(digests, patient=patient)).values():
            raise error

    async def try_fetch(self, digests: Iterable[str], *, patient: bool = True) -> dict[str, Corrupt]:
        """Like ``fetch``, but return the error for each lost blob, by digest."""
        files = self.blobs.files
        if not files.is_cache:
            return {}
        paths = [self.blobs.folder / sha256 for sha256 in digests]
        self._stack.enter_context(files.keep_cached(paths))
        return {path.name: error for path, error in (await files.fetch(paths, patient=patient)).items()}

    async def verify(self, sha256: str) -> None:
        """Fetch and hash a blob, replacing a damaged cached copy. Raise Corrupt if no intact copy exists."""
        blobs = self.blobs
        await self.fetch([sha256])
        try:
            await asyncio.to_thread(blobs.require_intact, sha256)
        except Corrupt:
            if not (blobs.files.is_cache and blobs.holds(sha256)):
                raise
            (blobs.folder / sha256).unlink(missing_ok=True)
            await self.fetch([sha256])

    async def _upload(self, path: Path) -> None:
        async with self.blobs.files.stage(path, path, path.name) as record:
            record()


@dataclass(frozen=True, slots=True)
class Inbox:
    """Received updates, stored as ``folder/run/round/site``, or ``site~….part`` during the upload.

    Site names cannot contain "~", so the files of different sites never collide.
    """

    folder: Path
    files: StateFiles = field(default_factory=StateFiles, compare=False, repr=False)
    # Round folder -> site -> its partial files. Listing the folder for each upload would be quadratic in the cohort.
    _partials: dict[Path, dict[str, set[Path]]] = field(default_factory=dict, init=False, compare=False, repr=False)
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False, compare=False, repr=False)

    def update(self, run: str, round: int, site: str) -> Path:
        """Return the path of a site's complete update."""
        return _join(self.folder, run, round, site)

    def sums(self, run: str, round: int, site: str) -> Path:
        """Return the path of a site's secret shares of the aggregate, used if they exceed a session message."""
        return self.folder / run / str(round) / f"{site}~sums"

    def job_folder(self, run: str, round: int, job: str) -> Path:
        """Return the folder for the members' outputs in a committee job."""
        return self.folder / run / str(round) / f"~job-{job}"

    def relay_folder(self, run: str, round: int) -> Path:
        """Return the folder of the gossip messages relayed in a round."""
        return self.folder / run / str(round) / "~parcels"

    def partial(self, run: str, round: int, site: str, sha256: str) -> Path:
        """Return the path of a partial upload. It includes the digest, so that different uploads never mix."""
        return _join(self.folder, run, round, f"{site}~{sha256[:16]}.part")

    def open_partial(self, run: str, round: int, site: str, sha256: str) -> tuple[int, hashlib._Hash]:
        """Create or resume a partial upload, deleting the site's others. Return its size and running hash."""
        path = self.partial(run, round, site, sha256)
        with storage_errors(f"receiving the update of {site}"):
            path.parent.mkdir(parents=True, exist_ok=True)
            with self._lock:
                partials = self._index_partials(path.parent)
                for other in partials.get(site, set()) - {path}:
                    other.unlink(missing_ok=True)
                partials[site] = {path}
                with suppress(FileExistsError):
                    path.touch(exist_ok=False)
                    return 0, hashlib.sha256()
            return hash_file(path)

    def _index_partials(self, folder: Path) -> dict[str, set[Path]]:
        partials = self._partials.get(folder)
        if partials is None:
            partials = {}
            for path in folder.glob("*~*.part"):  # left before a restart
                partials.setdefault(path.name.partition("~")[0], set()).add(path)
            self._partials[folder] = partials
        return partials

    def remove(self, paths: Iterable[Path]) -> None:
        """Remove some files, after the next flush."""
        self.files.release(doomed := list(paths))

        def delete() -> None:
            for path in doomed:
                path.unlink(missing_ok=True)

        self.files.after_flush(delete)

    def forget_round(self, run: str, round: int) -> None:
        """Remove all updates of a round, after the next flush."""
        self._forget(self.folder / run / str(round))

    def forget_run(self, run: str) -> None:
        """Remove all updates of a run, after the next flush."""
        self._forget(self.folder / run)

    def _forget(self, folder: Path) -> None:
        self.files.release(self.files.list_remote(folder))
        self.files.after_flush(partial(self._delete_folder, folder))

    def _delete_folder(self, folder: Path) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        for indexed in list(self._partials):
            if folder in (indexed, indexed.parent):
                self._partials.pop(indexed, None)

    def rounds(self) -> Iterator[tuple[str, int]]:
        """Yield the (run, round) pairs that have a folder. Every stored file has one, even if it is not fetched."""
        for run in self.folder.iterdir():
            for round in run.iterdir():
                with suppress(ValueError):
                    yield run.name, int(round.name)


@dataclass(frozen=True, slots=True)
class FileSlice:
    """A byte range of a file."""

    path: Path
    offset: int
    num_bytes: int


@dataclass(frozen=True, slots=True)
class WrittenFile:
    """A complete file and the hex SHA-256 of its content."""

    path: Path
    sha256: str


@dataclass(frozen=True, slots=True)
class HashedFile:
    """A file that is hashed while it is written."""

    path: Path
    file: BinaryIO
    hash: Any = field(default_factory=hashlib.sha256)

    def write(self, data: bytes | memoryview) -> None:
        self.hash.update(data)
        num_bytes = self.file.write(data)
        if self.file.tell() % WRITEBACK_BYTES < num_bytes:  # the disk works while the next blocks are computed
            start_writeback(self.file)

    @property
    def written(self) -> WrittenFile:
        """Path and digest of the file, valid after the last write."""
        return WrittenFile(self.path, self.hash.hexdigest())


@contextmanager
def hashed_file(path: Path) -> Iterator[HashedFile]:
    """Write a file atomically and durably. It replaces ``path`` if the block exits without an error."""
    with atomic_write(path) as file:
        yield HashedFile(path, file)


@lru_cache(maxsize=256)
def _join(folder: Path, run: str, round: int, name: str) -> Path:
    # Cached because each upload builds its paths several times, and pathlib is slow.
    return folder.joinpath(run, str(round), name)
