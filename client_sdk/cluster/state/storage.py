"""Where checkpoints lie: a folder, or a URL. One is a folder of files that counts as soon as it has a manifest."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from torch.distributed.checkpoint.storage import StorageReader, StorageWriter

from .local_storage import LocalFolder
from .manifest import StoredFile


class Storage(Protocol):
    """Named folders of files. All ranks see the same ones; each method is called by whichever rank needs it.

    Raises:
        StoreError: (every method) the storage failed.
    """

    def committed(self) -> list[str]:
        """Names of the folders that have a manifest, sorted."""
        ...

    def unfinished(self) -> list[str]:
        """Names of those without one, left by a save that died or still under way."""
        ...

    def writer(self, name: str) -> StorageWriter:
        """What torch writes a new folder's files with. The name must never have been used before."""
        ...

    def reader(self, name: str) -> StorageReader:
        """What torch reads a committed folder's files with."""
        ...

    def seal(self, name: str, prefix: str) -> dict[str, StoredFile]:
        """Make an unfinished folder's files with this prefix durable, and say what is in them."""
        ...

    def commit(self, name: str, manifest: bytes) -> None:
        """Let an unfinished folder count from now on, with all its files or not at all."""
        ...

    def manifest(self, name: str) -> bytes:
        """A committed folder's manifest.

        Raises:
            NotFound: it has gone.
        """
        ...

    def check(self, name: str, file: str, expected: StoredFile) -> None:
        """Read a committed folder's file and compare.

        Raises:
            Corrupt: it is missing, no ordinary file, or not as expected.
        """
        ...

    def remove(self, name: str) -> None:
        """Remove a folder, committed or not; none with this name is no error."""
        ...


def open_storage(place: str, *below: str) -> Storage:
    """The storage at a path or URL, in a folder ``below`` it.

    Raises:
        ConfigError: nothing installed here knows this kind of URL.
        StoreError: the folder cannot be made.
    """
    if "://" not in place:
        return LocalFolder(Path(place, *below))
    from .url_storage import open_url_folder

    return open_url_folder("/".join((place.rstrip("/"), *below)))
