"""Storage of the submitters' signed statements, which the server passes on to the sites."""

from __future__ import annotations

from dataclasses import dataclass

from ...privacy.submitters.statements import SignedStatement, encode_bundle
from .database import Store


@dataclass(frozen=True, slots=True)
class SignatureRecords:
    """Database access for the statements of runs and queries."""

    store: Store

    def add(self, signed: SignedStatement) -> None:
        """Append a statement to those of its study."""
        study = signed.statement.study
        number = len(self._select(study))
        with self.store.transaction(f"storing a signature of {study}") as db:
            db.execute("INSERT INTO signatures VALUES (?, ?, ?)", (study, number, signed.to_bytes()))

    def chain(self, study: str) -> list[SignedStatement]:
        """Return a study's statements in order."""
        return [SignedStatement.from_bytes(data) for data in self._select(study)]

    def bundle(self, study: str) -> bytes:
        """Return a study's statements together with the latest roster's list of submitters."""
        rows = self.store.query("SELECT submitters FROM rosters ORDER BY version DESC LIMIT 1")
        return encode_bundle((rows and rows[0]["submitters"]) or b"", self._select(study))

    def is_taken(self, study: str) -> bool:
        """Return whether a run, a query or a statement has this id."""
        lookups = (
            "SELECT 1 FROM runs WHERE id = ?",
            "SELECT 1 FROM queries WHERE id = ?",
            "SELECT 1 FROM signatures WHERE study = ?",
        )
        return any(self.store.query(lookup, study) for lookup in lookups)

    def _select(self, study: str) -> list[bytes]:
        rows = self.store.query("SELECT signed FROM signatures WHERE study = ? ORDER BY number", study)
        return [row["signed"] for row in rows]
