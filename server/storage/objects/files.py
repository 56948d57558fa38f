"""The durable files of a server's ``state/`` folder: the interface, and its default of keeping them only there."""

# ruff: noqa: ARG002  (only the subclass needs the arguments)

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Set
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

from ....core.clock import Clock
from ....core.files import sha256_file
from ....errors import Corrupt


def _call_now(callback: Callable[[], object]) -> None:
    callback()


def _do_nothing() -> None: ...


class StateFiles:
    """Files whose local copy is the only one. ``MirroredFiles`` also keeps them in an object store.

    Callers always read and write local paths. They ``stage`` or ``save_small`` a file before the commit that relies on
    it, ``fetch`` it before reading, and ``release`` it after the commit that makes it obsolete.

    Attributes:
        after_flush: Calls a function once all earlier commits are durable. Deletions go through it.
        is_cache: Whether the local files can be restored from elsewhere.
        list_needed: Returns the digests of the blobs that a cache must not evict.
    """

    is_cache = False

    def __init__(self, after_flush: Callable[[Callable[[], object]], None] = _call_now) -> None:
        self.after_flush = after_flush
        self.list_needed: Callable[[], Set[str]] | None = None

    def adapt_clock(self, clock: Clock) -> Clock:
        """Return the clock for the deadlines of sites."""
        return clock

    def holds(self, path: Path) -> bool:
        """Return whether a file is stored."""
        return path.is_file()

    def has_digest(self, path: Path, sha256: str) -> bool:
        """Return whether a file is stored with this digest."""
        return path.is_file() and sha256_file(path) == sha256

    def measure(self, paths: Iterable[Path]) -> dict[Path, int]:
        """Return the size of each of the files that is stored."""
        sizes = {}
        for path in paths:
            with suppress(FileNotFoundError):
                if not path.is_dir():
                    sizes[path] = path.stat().st_size
        return sizes

    def list_remote(self, folder: Path) -> list[Path]:
        """Return the files below a folder that are stored elsewhere, whether or not they have a local copy."""
        return []

    @asynccontextmanager
    async def stage(self, source: Path, path: Path, sha256: str) -> AsyncIterator[Callable[[], None]]:
        """Store the content of ``source``, and yield a function that records it as the file ``path``.

        The caller moves ``source`` to ``path``. Content that is not recorded within the block is discarded.
        """
        yield _do_nothing

    def save_small(self, path: Path) -> None:
        """Record a small local file. It is durable after the next flush."""

    async def fetch(self, paths: Iterable[Path], *, patient: bool = True) -> dict[Path, Corrupt]:
        """Make the stored ones among ``paths`` local, and return the error for each that is damaged or missing.

        Raises:
            StorageUnavailable: The object store is failing, and the call is not ``patient``.
        """
        return {}

    @contextmanager
    def keep_cached(self, paths: Iterable[Path]) -> Iterator[None]:
        """Protect local copies from eviction during the block."""
        yield

    def describe_outage(self) -> str:
        """Return why the server is waiting for the object store, or ""."""
        return ""

    def release(self, paths: Iterable[Path]) -> None:
        """Stop storing files elsewhere. The caller deletes the local copies."""
