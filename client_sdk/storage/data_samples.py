"""The state of a task's data when a run first read it, with which later rounds compare theirs."""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from ...core.files import private_folder, storage_errors, write_private
from .home import SiteHome


@dataclass(frozen=True, slots=True)
class DataSample:
    """The size of a set, and the share of a sample that could not be read."""

    size: int
    unreadable: float


@dataclass(frozen=True, slots=True)
class SampleStore:
    """One run's first sample of its "training" and "held-out" sets."""

    home: SiteHome
    run: str

    def read(self, name: str) -> DataSample | None:
        """Return a set's sample, if it has one."""
        with suppress(OSError, ValueError, TypeError):
            return DataSample(**json.loads(self._locate(name).read_bytes()))
        return None

    def save(self, name: str, sample: DataSample) -> None:
        """Store a set's sample."""
        private_folder(self.home.surveys)
        write_private(self._locate(name), json.dumps(asdict(sample)))

    def clear(self) -> None:
        """Accept the data as the next check finds it."""
        with storage_errors(f"updating {self.home.surveys}"):
            for path in self.home.surveys.glob(self._locate("*").name):
                path.unlink(missing_ok=True)

    def _locate(self, name: str) -> Path:
        return self.home.surveys / f"run-{hashlib.sha256(self.run.encode()).hexdigest()[:32]}-{name}.json"
