"""Run sites or a foedus command, and record the secret values that must not appear in any log.

Run as ``python telltale.py FOLDER sites HOME...``, or with a foedus command line after FOLDER. ``FOLDER/PID`` gets one
line per value: secrets and quantised updates in hex.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

from eager_sites import hurry, serve
from foedus.cli import main
from foedus.core import logs
from foedus.privacy.secagg.client import masking
from foedus.privacy.secrets import Secret

SHORTEST_BYTES, LONGEST_TEXT = 16, 100  # what is longer as text is a whole state, of what is noted by itself
FILE = os.open(Path(sys.argv[1]) / str(os.getpid()), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
NOTED: set[str] = set()


def note(value: str) -> None:
    if value not in NOTED:
        NOTED.add(value)
        os.write(FILE, f"{value}\n".encode())


def note_secrets() -> None:
    real = Secret.__init__

    def init(self: Secret, value: str | bytes) -> None:
        real(self, value)
        if len(value) >= SHORTEST_BYTES and (isinstance(value, bytes) or len(value) <= LONGEST_TEXT):
            note(self.reveal_bytes()[:64].hex())

    Secret.__init__ = init  # type: ignore[method-assign]


def note_updates() -> None:
    real = masking.encode_input

    def noted(*args: Any, **options: Any) -> Any:
        words = real(*args, **options)
        note(words[:16].tobytes().hex())
        return words

    masking.encode_input = noted


async def with_threads_for_all() -> None:
    """While all sites train at once, their sums must have threads too."""

    await serve()


if __name__ == "__main__":
    note_secrets()
    note_updates()
    if sys.argv[2] == "sites":
        del sys.argv[1:3]
        hurry()
        logs.configure("debug", format="json")
        asyncio.run(with_threads_for_all())
    else:
        sys.argv = ["foedus", *sys.argv[2:]]
        main()
