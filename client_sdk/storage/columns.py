"""The state of a run's column check, which the running site and its administrator's commands share."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter

from ...core.files import private_folder, write_private
from ...errors import ConfigError
from .home import SiteHome


@dataclass(frozen=True, slots=True)
class ColumnRecord:
    """The state of a site's column check for one run.

    Attributes:
        scale: The centre and scale of each column, once the site knows them.
        parameters: The plan's ``training.parameters``, which may select the data.
        histograms: The noisy histograms of round 1, encoded, until they are compared.
        differing: The columns that the server is told about; None before the run's only comparison that it can see.
        comparison: The latest exact comparison of the columns that differ. It stays at the site.
        is_waiting: The site refuses the run's jobs until its administrator approves the study again.
        decision: Whether the administrator has accepted the difference, or has approved data that no longer differ.
        is_current: The running site has made the exact comparison since that approval.
    """

    scale: tuple[float, ...] = ()
    parameters: dict[str, Any] = field(default_factory=dict)
    histograms: str = field(default="", repr=False)
    differing: tuple[str, ...] | None = None
    comparison: tuple[str, ...] = ()
    is_waiting: bool = False
    decision: Literal["", "corrected", "accepted"] = ""
    is_current: bool = False


_RECORD = TypeAdapter(ColumnRecord)


@dataclass(frozen=True, slots=True)
class ColumnStore:
    """One run's ``ColumnRecord``."""

    home: SiteHome
    run: str

    def read(self) -> ColumnRecord:
        """Return the record, which is empty for most runs."""
        with suppress(OSError, ValueError):
            return _RECORD.validate_json(self._path.read_bytes())
        return ColumnRecord()

    def update(self, **changes: Any) -> ColumnRecord:
        """Change fields of the record, and return it."""
        record = replace(self.read(), **changes)
        private_folder(self.home.surveys)
        write_private(self._path, _RECORD.dump_json(record))
        return record

    def approve(self, *, accept: bool) -> None:
        """End the wait. Raise ConfigError if columns still differ, unless the administrator accepts that."""
        record = self.read()
        accept = accept or record.decision == "accepted"
        if record.comparison and not accept:
            raise ConfigError(
                f"the site's columns differ grossly from the model's scale. {' '.join(record.comparison)}",
                hint="correct the data and approve again, or add --accept-columns if all sites' values are right. "
                "If another site's unit has distorted the scale, the researcher must submit the study again",
            )
        if record.is_waiting or (accept and record.differing is None):
            self.update(is_waiting=False, decision="accepted" if accept else "corrected", is_current=False)

    @property
    def _path(self) -> Path:
        return self.home.surveys / f"columns-{hashlib.sha256(self.run.encode()).hexdigest()[:32]}.json"
