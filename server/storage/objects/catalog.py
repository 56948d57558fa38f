"""The catalog: the database's record of which object holds each file of the server's state.

A file's name is its path below ``state/``. Small files, such as committee locks, are stored in their row instead.

A key is ``objects/NAMESPACE/GENERATION-SESSION-NUMBER`` and is never reused. The namespace is random and belongs to one
database. The generation grows whenever a process starts to write, and only that process can record its keys.
"""

from __future__ import annotations

import hashlib
import itertools
import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ..database import Store
from ..database.schema import OBJECT_NAMESPACE, OBJECTS
from .client import StoredObject


@dataclass(frozen=True, slots=True)
class InlineFile:
    """The content of a small file that is stored in the database."""

    content: bytes

    @property
    def num_bytes(self) -> int:
        return len(self.content)

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.content).hexdigest()


Entry = StoredObject | InlineFile


class KeySequence:
    """The keys of one generation."""

    def __init__(self, namespace: str, generation: int) -> None:
        self.folder = f"objects/{namespace}"
        self._generation = generation
        self._stem = f"{self.folder}/{generation:06d}-{secrets.token_hex(4)}-"
        self._numbers = itertools.count(1)

    def take(self) -> str:
        """Return a key that has never been used."""
        return f"{self._stem}{next(self._numbers)}"

    def may_collect(self, key: str) -> bool:
        """Return whether a key is of this generation or an earlier one. A successor's keys are never garbage."""
        generation = key.removeprefix(f"{self.folder}/").partition("-")[0]
        return key.startswith(self._stem) or (generation.isdecimal() and int(generation) < self._generation)


@dataclass(frozen=True, slots=True)
class Catalog:
    """The tables ``objects`` and ``object_namespace``."""

    store: Store

    def start_generation(self) -> KeySequence:
        """Start a generation, and on first use the namespace. Its keys may be used once this commit is durable."""
        rows = self.store.select(OBJECT_NAMESPACE, "namespace", "generation")
        namespace, generation = (rows[0][0], rows[0][1] + 1) if rows else (secrets.token_hex(6), 1)
        with self.store.transaction("starting a generation of objects") as db:
            db.upsert(OBJECT_NAMESPACE, namespace=namespace, generation=generation)
        return KeySequence(namespace, generation)

    def read(self) -> dict[str, Entry]:
        """Return every entry, by name."""
        rows = self.store.select(OBJECTS, "name", "object_key", "num_bytes", "sha256", "content")
        return {
            row[0]: InlineFile(bytes(row[4])) if row[1] is None else StoredObject(row[1], row[2], row[3])
            for row in rows
        }

    def record(self, entries: Mapping[str, Entry]) -> None:
        """Add or replace entries in one transaction."""
        with self.store.transaction("recording stored objects") as db:
            for name, entry in entries.items():
                key, content = (None, entry.content) if isinstance(entry, InlineFile) else (entry.key, None)
                db.upsert(
                    OBJECTS, name=name, object_key=key, num_bytes=entry.num_bytes, sha256=entry.sha256, content=content
                )

    def remove(self, names: Iterable[str]) -> None:
        """Remove entries in one transaction."""
        with self.store.transaction("releasing stored objects") as db:
            for name in names:
                db.delete(OBJECTS, name=name)

    def clear(self) -> None:
        """Detach a copy of a database from the original's objects, so that it can neither use nor delete them."""
        with self.store.transaction("clearing the catalog of objects") as db:
            db.delete(OBJECTS)
            db.delete(OBJECT_NAMESPACE)
