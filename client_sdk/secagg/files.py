"""A site's files of secure sums in shares: what is too long for a state, by session and name, for this site alone.

What a session does not need any more is removed; what is secret in it is sealed, and its key erased with the state.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from ...core.files import atomic_write, private_folder, storage_errors


@dataclass(frozen=True, slots=True)
class SecAggFiles:
    """Files under ``folder/session id/name``."""

    root: Path

    def folder(self, sid: bytes) -> Path:
        """Where those of a session are. Raises StoreError: it cannot be made."""
        private_folder(self.root)
        return private_folder(self.root / sid.hex())

    def path(self, sid: bytes, name: str) -> Path:
        """Where a file is, if it is there."""
        return self.root / sid.hex() / name

    def create(self, sid: bytes, name: str) -> AbstractContextManager[BinaryIO]:
        """A file to be written; durable when this ends, and not there before. Raises StoreError."""
        return atomic_write(self.folder(sid) / name, mode=0o600)

    def open(self, sid: bytes, name: str) -> BinaryIO:
        """A file to be read. Raises StoreError: it cannot be."""
        path = self.path(sid, name)
        with storage_errors(f"reading {path}"):
            return path.open("rb")

    def has(self, sid: bytes, name: str) -> bool:
        """Whether there is such a file."""
        return self.path(sid, name).is_file()

    def keep_only(self, sid: bytes, names: Collection[str]) -> None:
        """Remove the other files of a session."""
        folder = self.root / sid.hex()
        if not folder.is_dir():
            return
        if not names:
            shutil.rmtree(folder, ignore_errors=True)
            return
        for path in folder.iterdir():
            if path.name.removesuffix(".part") not in names:
                path.unlink(missing_ok=True)

    def keep_sessions(self, sids: Collection[bytes]) -> None:
        """Remove the files of all other sessions."""
        if not self.root.is_dir():
            return
        wanted = {sid.hex() for sid in sids}
        for folder in self.root.iterdir():
            if folder.name not in wanted:
                shutil.rmtree(folder, ignore_errors=True)
