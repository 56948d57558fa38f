"""Compare two versions of a task's files."""

from __future__ import annotations

import difflib
import io
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from .snapshot import SourceFile


@dataclass(frozen=True, slots=True)
class FileChange:
    """A file that differs. ``diff`` is a unified diff with unescaped control characters; "" for a compiled module."""

    name: str
    change: Literal["added", "modified", "removed"]
    diff: str


def compare_files(old: Mapping[str, SourceFile], new: Mapping[str, SourceFile]) -> list[FileChange]:
    """Return the changes from ``old`` to ``new``, sorted by file name."""
    changes = []
    for name in sorted({*old, *new}):
        before, after = old.get(name), new.get(name)
        if before is None or after is None or before.sha256 != after.sha256:
            lines = list(difflib.unified_diff(_split_lines(before), _split_lines(after)))[2:]  # without the file header
            diff = "".join(line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n" for line in lines)
            changes.append(FileChange(name, "added" if before is None else "modified" if after else "removed", diff))
    return changes


def _split_lines(file: SourceFile | None) -> list[str]:
    content = file.content if file and file.content else b""
    return [line.decode(errors="backslashreplace") for line in io.BytesIO(content)]
