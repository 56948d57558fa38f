"""The class names and base fingerprints that a site has accepted for each run, and the lists that it has answered."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ...core.class_names import Names, format_names, parse_names
from ...core.files import private_folder, storage_errors, write_private
from ...errors import ConfigError, Corrupt
from .home import SiteHome


@dataclass(frozen=True, slots=True)
class LabelStore:
    """The folder ``labels`` of a site's home. Its methods raise StoreError or Corrupt."""

    home: SiteHome

    def read(self, run: str) -> Names:
        """Return the class names of a run, or none. They outlast the run, for the site's own exports."""
        path = self._locate("run", run)
        try:
            return parse_names(_read_text(path))
        except ConfigError:
            raise Corrupt(f"the class names in {path} are damaged", hint="delete the file and restart") from None

    def save(self, run: str, labels: Names) -> None:
        """Store the class names of a run that has none yet."""
        if labels and not self.read(run):
            self._write(self._locate("run", run), format_names(labels))

    def read_base_state(self, run: str) -> str:
        """Return the fingerprints of a run's frozen base, or ""."""
        return _read_text(self._locate("base", run))

    def save_base_state(self, run: str, base_state: str) -> None:
        """Store the fingerprints of a run's frozen base, if it has any."""
        if base_state and base_state != self.read_base_state(run):
            self._write(self._locate("base", run), base_state)

    def read_answers(self, subject: str) -> list[tuple[list[str], str]]:
        """Return each list of names with which ``subject`` was compared, and the result."""
        path = self._locate("answers", subject)
        try:
            return [(list(names), str(status)) for names, status in json.loads(_read_text(path) or "[]")]
        except (ValueError, TypeError):
            raise Corrupt(f"the record of compared class names {path} is damaged", hint="delete it") from None

    def save_answers(self, subject: str, answers: Sequence[tuple[list[str], str]]) -> None:
        """Replace the result of ``read_answers``."""
        self._write(self._locate("answers", subject), json.dumps(answers))

    def _locate(self, kind: str, key: str) -> Path:
        return self.home.labels / f"{kind}-{hashlib.sha256(key.encode()).hexdigest()}.json"

    def _write(self, path: Path, text: str) -> None:
        private_folder(self.home.labels)
        write_private(path, text.encode())


def _read_text(path: Path) -> str:
    with storage_errors(f"reading {path}"):
        if not path.exists():
            return ""
        return path.read_text(errors="replace")
