"""The latest global model of each personalised run, so that a site can export its personal model without the server.

The personal weights themselves are site state. Each run has a folder::

    RUN/run.json             the task and the algorithm
    RUN/global.safetensors   the latest model that the site received
    RUN/SHA256               the manifest of its frozen base, if the file only names one
"""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from ....core.configuration import Settings, validate_json
from ....core.files import atomic_write, private_folder, storage_errors, write
from ....core.recency import mark_newest, sort_oldest_first
from ....errors import NotFound
from ....models.modelfile import read_base_name
from ....plan import AlgorithmPlan
from ...storage.home import SiteHome


class PersonalRun(Settings):
    """A site's record of a personalised run."""

    task: str
    algorithm: AlgorithmPlan


@dataclass(frozen=True, slots=True)
class PersonalStore:
    """The store in a site's home. Only the site process changes it; any process may read it."""

    home: SiteHome

    def keep(self, run: str, record: PersonalRun, model: Path | bytes) -> None:
        """Keep a received model, given as its file or its content."""
        folder, path = self.home.personal / run, self.locate_model(run)
        with storage_errors(f"writing to {folder}"):
            private_folder(self.home.personal)
            private_folder(folder)
            _replace(path, model)
            if (base := read_base_name(path)) is not None and not (folder / base[0]).exists():
                _replace(folder / base[0], self.home.bases / base[0])
            if not (folder / "run.json").exists():
                write(folder / "run.json", record.model_dump_json(), mode=0o600)
                mark_newest(folder / "run.json", self.home.personal.glob("*/run.json"))

    def locate_model(self, run: str) -> Path:
        """Return the file of a run's latest global model."""
        return self.home.personal / run / "global.safetensors"

    def read(self, run: str) -> PersonalRun | None:
        """Return the record of a run, or None if it is not a personalised run of this site."""
        path = self.home.personal / run / "run.json"
        with storage_errors(f"reading {path}"):
            return validate_json(PersonalRun, path.read_text(errors="replace"), str(path)) if path.exists() else None

    def find(self, prefix: str) -> str:
        """Return the run whose ID begins with ``prefix``, or without one, the run that began last.

        Raises:
            NotFound: There is no such run, or more than one.
        """
        runs = [path.parent.name for path in sort_oldest_first(self.home.personal.glob("*/run.json"))]
        found = [run for run in runs if run.startswith(prefix)]
        if found and (len(found) == 1 or not prefix):
            return found[-1]
        which = (
            f"{len(found)} personalised runs whose ID begins with {prefix!r:.80}" if prefix else "no personalised run"
        )
        raise NotFound(
            f"the site in {self.home.path} has taken part in {which}",
            hint=f"name one of {', '.join(runs)}" if runs else 'a plan needs algorithm "fedbn", "fedper" or "ditto"',
        )


def _replace(path: Path, source: Path | bytes) -> None:
    """Replace a file atomically, with a hard link where possible, since models can be large."""
    if isinstance(source, bytes):
        write(path, source, mode=0o600)
        return
    if path.exists() and path.samefile(source):
        return
    link = path.with_name(f".{path.name}.link")
    link.unlink(missing_ok=True)
    try:
        link.hardlink_to(source)
    except OSError:  # not every file system has hard links
        with source.open("rb") as original, atomic_write(path, mode=0o600) as copy:
            shutil.copyfileobj(original, copy)
    else:
        link.replace(path)
