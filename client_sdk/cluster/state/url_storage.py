"""Checkpoint storage at an fsspec URL. Renames may not be atomic there, so writing the manifest is the commit."""

from __future__ import annotations

from typing import Any

import fsspec
from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader, FsspecWriter
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter

from ....core.files import storage_errors
from ....errors import ConfigError, Corrupt, NotFound
from .manifest import MANIFEST, StoredFile


def open_url_folder(url: str) -> UrlFolder:
    """Open or create the folder at a URL, raising ``ConfigError`` if its scheme is unsupported."""
    try:
        filesystem, path = fsspec.core.url_to_fs(url)
    except (ValueError, ImportError) as error:
        raise ConfigError(
            f"checkpoints cannot be stored at {url!r}: {error}", hint="install the fsspec package for this URL scheme"
        ) from None
    return UrlFolder(filesystem, path)


class UrlFolder:
    """A ``Storage`` on an fsspec file system. Every file is read back before the manifest is written."""

    def __init__(self, filesystem: Any, path: str) -> None:
        self._filesystem, self._path = filesystem, path.rstrip("/")
        with storage_errors(f"creating {self._path}"):
            filesystem.makedirs(self._path, exist_ok=True)

    def committed(self) -> list[str]:
        return [name for name in self._names() if self._filesystem.exists(f"{self._path}/{name}/{MANIFEST}")]

    def unfinished(self) -> list[str]:
        return [name for name in self._names() if not self._filesystem.exists(f"{self._path}/{name}/{MANIFEST}")]

    def writer(self, name: str) -> StorageWriter:
        return FsspecWriter(self._url(name), sync_files=False)

    def reader(self, name: str) -> StorageReader:
        return FsspecReader(self._url(name))

    def seal(self, name: str, prefix: str) -> dict[str, StoredFile]:
        """Read back the uncommitted files that start with ``prefix``, and return their sizes and digests."""
        files: dict[str, StoredFile] = {}
        with storage_errors(f"reading back the checkpoint {name}"):
            for path in self._list(f"{self._path}/{name}"):
                file = path.rpartition("/")[2]
                if file.startswith(prefix):
                    with self._filesystem.open(path, "rb") as opened:
                        files[file] = StoredFile.from_file(opened)
        return files

    def commit(self, name: str, manifest: bytes) -> None:
        with storage_errors(f"committing the checkpoint {name}"):
            self._filesystem.pipe_file(f"{self._path}/{name}/{MANIFEST}", manifest)

    def manifest(self, name: str) -> bytes:
        try:
            return bytes(self._filesystem.cat_file(f"{self._path}/{name}/{MANIFEST}"))
        except OSError as error:
            raise NotFound(f"its manifest cannot be read: {error}") from None

    def check(self, name: str, file: str, expected: StoredFile) -> None:
        try:
            with self._filesystem.open(f"{self._path}/{name}/{file}", "rb") as opened:
                expected.require(opened, file)
        except OSError as error:
            raise Corrupt(f"its file {file} cannot be read: {error}") from None

    def remove(self, name: str) -> None:
        folder = f"{self._path}/{name}"
        with storage_errors(f"removing the checkpoint {name}"):
            if self._filesystem.exists(f"{folder}/{MANIFEST}"):
                self._filesystem.rm_file(f"{folder}/{MANIFEST}")  # uncommit before deleting the other files
            if self._filesystem.exists(folder):
                self._filesystem.rm(folder, recursive=True)

    def _names(self) -> list[str]:
        return sorted(path.rpartition("/")[2] for path in self._list(self._path))

    def _list(self, folder: str) -> list[str]:
        self._filesystem.invalidate_cache()
        try:
            return [str(path).rstrip("/") for path in self._filesystem.ls(folder, detail=False)]
        except FileNotFoundError:
            return []

    def _url(self, name: str) -> str:
        return str(self._filesystem.unstrip_protocol(f"{self._path}/{name}"))
