"""Checkpoint storage interface. A checkpoint is a folder of files that is committed with a manifest."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from torch.distributed.checkpoint.storage import StorageReader, StorageWriter

from .local_storage import LocalFolder
from .manifest import StoredFile


class Storage(Protocol):
    """Checkpoint folders visible to all ranks. Methods are not collective, and raise ``StoreError`` on failure."""

    def committed(self) -> list[str]:
        """List the committed checkpoints, sorted by name."""
        ...

    def unfinished(self) -> list[str]:
        """List the checkpoints whose save is in progress or was interrupted."""
        ...

    def writer(self, name: str) -> StorageWriter:
        """Return a writer for a new checkpoint. The name must never have been used."""
        ...

    def reader(self, name: str) -> StorageReader:
        """Return a reader for a committed checkpoint."""
        ...

    def seal(self, name: str, prefix: str) -> dict[str, StoredFile]:
        """Make an uncommitted checkpoint's files with this prefix durable, and return their sizes and digests."""
        ...

    def commit(self, name: str, manifest: bytes) -> None:
        """Commit a checkpoint atomically."""
        ...

    def manifest(self, name: str) -> bytes:
        """Read a committed checkpoint's manifest, raising ``NotFound`` if it is missing."""
        ...

    def check(self, name: str, file: str, expected: StoredFile) -> None:
        """Raise ``Corrupt`` if a committed file is missing, is not a regular file, or differs from ``expected``."""
        ...

    def remove(self, name: str) -> None:
        """Remove a committed or uncommitted checkpoint, if it exists."""
        ...


def open_storage(place: str, *below: str) -> Storage:
    """Open the subfolder ``below`` of a path or fsspec URL.

    Raises:
        ConfigError: If no installed package supports the URL scheme.
        StoreError: If the folder cannot be created.
    """
    if "://" not in place:
        return LocalFolder(Path(place, *below))
    from .url_storage import open_url_folder

    return open_url_folder("/".join((place.rstrip("/"), *below)))
