"""Storage of the submitters' signed statements, which the server passes on to the sites."""

from __future__ import annotations

from dataclasses import dataclass

from ...privacy.submitters.statements import SignedStatement, encode_bundle
from .database import Store
from .database.schema import QUERIES, RUNS, SIGNATURES
from .rosters import read_latest


@dataclass(frozen=True, slots=True)
class SignatureRecords:
    """Database access for the statements of runs and queries."""

    store: Store

    def add(self, signed: SignedStatement) -> None:
        """Append a statement to those of its study."""
        study = signed.statement.study
        number = len(self._select(study))
        with self.store.transaction(f"storing a signature of {study}") as db:
            db.insert(SIGNATURES, study=study, number=number, signed=signed.to_bytes())

    def chain(self, study: str) -> list[SignedStatement]:
        """Return a study's statements in order."""
        return [SignedStatement.from_bytes(data) for data in self._select(study)]

    def bundle(self, study: str) -> bytes:
        """Return a study's statements together with the latest roster's list of submitters."""
        return encode_bundle(read_latest(self.store, "submitters") or b"", self._select(study))

    def is_taken(self, study: str) -> bool:
        """Return whether a run, a query or a statement has this id."""
        return any(self.store.select(table, "id", id=study) for table in (RUNS, QUERIES)) or bool(self._select(study))

    def _select(self, study: str) -> list[bytes]:
        return [signed for (signed,) in self.store.select(SIGNATURES, "signed", study=study)]
