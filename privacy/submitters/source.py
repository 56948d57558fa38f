"""A task's source as it travels in a submitter's statement. It is only text here; nothing parses or runs it."""

from __future__ import annotations

import codecs
import hashlib
import os
import re
import tokenize
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Final

from pydantic import Field, model_validator

from ...core.configuration import Settings

MAX_FILES: Final = 64
MAX_BYTES: Final = 256 << 10  # of all files together
_PATH = re.compile(r"(\w[\w-]{0,63}/){0,7}\w[\w.-]{0,63}\.py", re.ASCII)


class TaskSource(Settings):
    """The Python files of a task.

    Attributes:
        entry: The task, or the function that returns it, as ``FILE.py:NAME``.
        files: The text of each file, by its path below the folder of the entry's file.
    """

    entry: Annotated[str, Field(pattern=r"^[^/:]+:[A-Za-z_][A-Za-z0-9_]*$")]
    files: dict[str, str]

    @property
    def script(self) -> str:
        """The name of the entry's file."""
        return self.entry.partition(":")[0]

    @property
    def sha256(self) -> str:
        """The digest of the code, which is the same as for these files on a disk."""
        digests = {name: hashlib.sha256(text.encode()).hexdigest() for name, text in self.files.items()}
        return hash_code(digests.pop(self.script), digests.items())

    @model_validator(mode="after")
    def _validate_files(self) -> TaskSource:
        if self.script not in self.files:
            raise ValueError(f"the file {self.script!r:.80} is missing")
        size = sum(len(text.encode()) for text in self.files.values())
        if len(self.files) > MAX_FILES or size > MAX_BYTES:
            raise ValueError(
                f"{len(self.files)} files have {size:,} bytes, but the limits are {MAX_FILES} and {MAX_BYTES:,}"
            )
        for name, text in self.files.items():
            if not _PATH.fullmatch(name):
                raise ValueError(f"{name!r:.80} is not a .py file with a plain ASCII name inside the task's folder")
            if re.search("\r(?!\n)", text):  # Python ends a comment there, but a page shows one line
                raise ValueError(f"{name} has a carriage return without a line feed")
            if not _runs_as_shown(text):
                raise ValueError(f"{name} is not UTF-8 text, or declares another encoding")
        return self


def hash_code(entry_sha256: str, imported: Iterable[tuple[str, str]]) -> str:
    """Return the digest of a task's code from that of its entry, and the name and digest of each imported file."""
    text = "".join(f"\0{name}\0{sha256}" for name, sha256 in sorted(imported))
    return hashlib.sha256(os.fsencode(f"foedus/task-code\0{entry_sha256}{text}")).hexdigest() if text else entry_sha256


def _runs_as_shown(text: str) -> bool:
    """Return whether Python reads the same characters as a reviewer. An encoding such as UTF-7 can hide code."""
    with suppress(SyntaxError):
        encoding, _ = tokenize.detect_encoding(iter(text.encode().splitlines(keepends=True)).__next__)
        return "\0" not in text and codecs.lookup(encoding).name in ("utf-8", "utf-8-sig")
    return False
