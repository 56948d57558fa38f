"""Copies of approved task code in a site's home, against which later changes are shown."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ...core.files import private_folder, write_private
from .snapshot import FOLDER, SourceFile, TaskCode


@dataclass(frozen=True, slots=True)
class ApprovedCode:
    """The code that a pin in ``policy.toml`` stands for.

    Attributes:
        sha256: The code's digest. It differs from a stored pin that omits the imported files.
        reviewed: Whether ``site join`` or ``site approve`` made the pin.
        files: The files, by name.
    """

    sha256: str
    reviewed: bool
    files: Mapping[str, SourceFile]


def get_copy_path(home: Path, task: str, pin: str) -> Path:
    """Return the file for the copy of the code that ``pin`` allows."""
    return home / FOLDER / f"{task}.{pin}.json"


def save_copy(path: Path, code: TaskCode, *, reviewed: bool) -> None:
    """Store a copy of ``code`` atomically. Raises ``StoreError`` on failure."""
    files = {
        file.name: {
            "sha256": file.sha256,
            "text": None if file.content is None else file.content.decode(errors="surrogateescape"),
        }
        for file in code.files.values()
    }
    private_folder(path.parent)
    write_private(path, json.dumps({"sha256": code.sha256, "reviewed": reviewed, "files": files}))


def read_copy(path: Path) -> ApprovedCode | None:
    """Read a stored copy; return None if it is missing or damaged."""
    try:
        data = json.loads(path.read_bytes())
        files = {
            name: SourceFile(
                name, file["sha256"], None if file["text"] is None else file["text"].encode(errors="surrogateescape")
            )
            for name, file in data["files"].items()
        }
        return ApprovedCode(str(data["sha256"]), bool(data["reviewed"]), files)
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return None


def is_reviewed(home: Path, sha256: str) -> bool:
    """Return whether ``site join`` or ``site approve`` pinned this digest for any task."""
    return any(copy.reviewed for path in (home / FOLDER).glob(f"*.{sha256}.json") if (copy := read_copy(path)))
