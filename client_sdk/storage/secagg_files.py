"""Storage for secret shares that are too large for the state database.

Files are removed once their session no longer needs them. Secrets in them are encrypted with a key that is erased
together with the session's state.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from ...core.files import atomic_write, private_folder, remove_path, storage_errors


@dataclass(frozen=True, slots=True)
class SecAggFiles:
    """Owner-only files stored as ``root/SESSION_ID/NAME``. I/O failures raise ``StoreError``."""

    root: Path

    def folder(self, sid: bytes) -> Path:
        """Return a session's folder, creating it if needed."""
        private_folder(self.root)
        return private_folder(self.root / sid.hex())

    def path(self, sid: bytes, name: str) -> Path:
        """Return the path of a file, which may not exist."""
        return self.root / sid.hex() / name

    def create(self, sid: bytes, name: str) -> AbstractContextManager[BinaryIO]:
        """Open a file for writing. It appears atomically and durably when the context exits."""
        return atomic_write(self.folder(sid) / name, mode=0o600)

    def open(self, sid: bytes, name: str) -> BinaryIO:
        """Open a file for reading."""
        path = self.path(sid, name)
        with storage_errors(f"reading {path}"):
            return path.open("rb")

    def has(self, sid: bytes, name: str) -> bool:
        """Return whether the file exists."""
        return self.path(sid, name).is_file()

    def keep_only(self, sid: bytes, names: Collection[str]) -> None:
        """Remove a session's files except ``names``."""
        folder = self.root / sid.hex()
        if not folder.is_dir():
            return
        if not names:
            shutil.rmtree(folder, ignore_errors=True)
            return
        for path in folder.iterdir():
            if path.name.removesuffix(".part") not in names:
                remove_path(path)

    def keep_sessions(self, sids: Collection[bytes]) -> None:
        """Remove the files of all sessions except ``sids``."""
        if not self.root.is_dir():
            return
        wanted = {sid.hex() for sid in sids}
        for folder in self.root.iterdir():
            if folder.name not in wanted:
                shutil.rmtree(folder, ignore_errors=True)
