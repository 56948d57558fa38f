"""Merge ledgers in anybody's hands: read as they are, and left so."""

from __future__ import annotations

from pathlib import Path

from ...errors import ConfigError, Corrupt
from ...inputs import MAX_EXPORT_BYTES, read_bytes
from ...privacy.merges.entries import read_entry
from ...privacy.merges.ledger import Ledger
from ..chained_file import unbroken


def read_ledger(path: Path) -> Ledger:
    """A ledger up to the first line that does not follow from those before; whose it is, and whether true, is not said.

    What follows the last whole line was cut off in writing, and is no part of it.

    Raises:
        ConfigError: the file cannot be read, is too large, or has no first entry.
        Corrupt: a line that does follow is no entry.
    """
    *lines, _cut_off = read_bytes(path, MAX_EXPORT_BYTES).split(b"\n")
    followed = unbroken(lines)
    if not followed:
        raise ConfigError(
            f"{path} does not begin as a merge ledger does", hint="a site keeps one of each gossip run: HOME/merges/RUN"
        )
    try:
        entries = tuple(read_entry(text) for text, _ in followed)
    except Corrupt as error:
        raise Corrupt(f"{path}: {error}", hint=error.hint) from None
    return Ledger(entries, tuple(digest.hex() for _, digest in followed), whole=len(followed) == len(lines))
