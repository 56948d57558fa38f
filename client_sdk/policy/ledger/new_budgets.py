"""The record of ``foedus ledger new-dataset``, and the check that its datasets share no patient with any other."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import IntEnum
from pathlib import Path

from ....core.files import private_folder, storage_errors, write_private
from ....errors import BudgetExhausted, Corrupt
from .entries import Entry
from .members import locate_members
from .paid_records import Records, list_paid
from .record_key import open_record_key


class Comparison(IntEnum):
    """How well the site can recognise a task's patients."""

    NONE = 0
    RECORDS = 1
    PEOPLE = 2

    @classmethod
    def of(cls, records: Records | None) -> Comparison:
        """Return what these keys allow."""
        if records is None:
            return cls.NONE
        return cls.PEOPLE if records.names_people else cls.RECORDS


@dataclass(frozen=True, slots=True, kw_only=True)
class NewBudget:
    """One use of the command.

    Attributes:
        is_new: Whether the command has created the dataset.
        compared: By dataset and task, the ``Comparison`` that was made.
        unchecked: The gaps in the comparison that the ``user`` has accepted.
    """

    dataset: str
    is_new: bool
    compared: dict[str, dict[str, int]]
    unchecked: Sequence[str]
    user: str
    unix_seconds: float


@dataclass(frozen=True, slots=True)
class NewBudgets:
    """The new budgets in a ledger's ``folder``. Its methods raise ``Corrupt`` or ``StoreError``."""

    folder: Path

    def read(self) -> list[NewBudget]:
        """Return all uses of the command, oldest first."""
        with storage_errors(f"reading {self._path}"):
            content = self._path.read_bytes() if self._path.exists() else b"[]"
        try:
            return [NewBudget(**fields) for fields in json.loads(content)]
        except (ValueError, TypeError):
            raise Corrupt(f"the list of new budgets in {self._path} is damaged", hint="restore a backup") from None

    def append(self, budget: NewBudget) -> None:
        """Record a use of the command. Call this while holding the ledger."""
        open_record_key(self.folder)  # first, because a new key's split mode depends on whether the folder exists
        private_folder(self._path.parent)
        write_private(self._path, json.dumps([asdict(one) for one in (*self.read(), budget)], indent=2))

    def exist(self) -> bool:
        """Return whether the command has ever been used."""
        return self._path.exists() or any(self.folder.glob("members/*/excluded"))

    def is_exclusive(self, dataset: str) -> bool:
        """Return whether the command has created a dataset. A stored ledger may mark that with a file instead."""
        is_marked = (locate_members(self.folder, dataset) / "excluded").exists()
        return is_marked or any(one.is_new and one.dataset == dataset for one in self.read())

    def find_needed(self, dataset: str, task: str) -> int | None:
        """Return the least ``Comparison`` with which a task may spend a budget, or None if it needs the command."""
        budgets, members = self.read(), locate_members(self.folder, dataset)
        for one in reversed(budgets):
            if task in one.compared.get(dataset, {}):
                return one.compared[dataset][task]
        for one in budgets:
            if dataset in one.compared and (one.is_new or one.dataset != dataset):  # it is new, or was left behind
                return None if one.unchecked else Comparison.PEOPLE  # a confirmation covers only its own tasks
        return Comparison.RECORDS if (members / "compared").exists() else Comparison.NONE

    def require_comparable(self, dataset: str, task: str, records: Records | None) -> None:
        """Raise ``BudgetExhausted`` if the site recognises a task's patients less well than the command has allowed."""
        needed = self.find_needed(dataset, task)
        if needed is None or Comparison.of(records) < needed:
            raise BudgetExhausted(
                f"the records of task {task} can no longer be compared with those of other budgets: the site must "
                f"restore its readable and disjoint sets and its person, or confirm its patients with "
                f"'foedus ledger new-dataset {task} {dataset}'"
            )

    def require_unshared(self, entries: Sequence[Entry], dataset: str, records: Records) -> None:
        """Raise ``BudgetExhausted`` if another budget has paid for some records, and either budget is a new one."""
        if not self.exist():
            return
        is_exclusive = self.is_exclusive(dataset)
        for paid in list_paid(self.folder, entries):
            if paid.dataset != dataset and (is_exclusive or self.is_exclusive(paid.dataset)) and records.overlaps(paid):
                raise BudgetExhausted(
                    f"dataset {dataset} has records for which the budget of dataset {paid.dataset} has already paid: "
                    "the site must remove them from the task's data, or let the task share that dataset"
                )

    @property
    def _path(self) -> Path:
        return self.folder / "members" / "new-datasets.json"
