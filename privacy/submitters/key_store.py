"""The keys of homomorphic runs on the machine of a site or a submitter."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from ...core.files import private_folder, storage_errors, write_private
from ...errors import Corrupt, ProtocolError
from ..secrets import Secret


@dataclass(frozen=True, slots=True)
class KeyStore:
    """A folder with a file of 64 hexadecimal digits for each run. Keys outlive runs, whose models need them."""

    folder: Path

    def locate(self, run: str) -> Path:
        """Return the file of a run's key."""
        if not re.fullmatch(r"\w[\w.-]*", run):
            raise ProtocolError(f"{run!r:.70} is not the ID of a run")
        return self.folder / f"{run}.key"

    def find(self, run: str) -> Secret | None:
        """Return a run's key, if this machine has it. Raise Corrupt if the file is damaged."""
        path = self.locate(run)
        with storage_errors(f"reading {path}"):
            text = path.read_text(errors="replace").strip() if path.exists() else None
        if text is not None and not re.fullmatch("[0-9a-f]{64}", text):
            raise Corrupt(f"{path} is not a key of 64 hexadecimal digits", hint="copy it from another key holder")
        return None if text is None else Secret(bytes.fromhex(text))

    def add(self, run: str, key: Secret) -> None:
        """Store the key of a run that has none yet, durably."""
        with storage_errors(f"creating {self.folder}"):
            private_folder(self.folder)
        write_private(self.locate(run), f"{key.reveal_bytes().hex()}\n".encode())
