"""The versions of foedus that a load test can run: the current code, and release 0.1.0 from the git history."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path

RELEASE_COMMIT = "fdae260"
ROOT = Path(__file__).resolve().parents[3]


@dataclass(frozen=True, slots=True)
class Version:
    """A version of foedus. ``path`` is the folder that contains its package; None selects the installed one."""

    name: str = "current"
    path: Path | None = None

    @property
    def environment(self) -> dict[str, str]:
        """The variables that make a process import this version."""
        folders = filter(None, (self.path, os.environ.get("PYTHONPATH")))
        return {"PYTHONPATH": os.pathsep.join(map(str, folders)), "PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1"}


CURRENT = Version()


def export_release(folder: Path) -> Version | None:
    """Export release 0.1.0 into ``folder`` unless it is there. Return None if the git history lacks it."""
    if not (folder / "foedus").exists():
        command = ["git", "archive", "--prefix=foedus/", RELEASE_COMMIT, ".", ":!tests", ":!benchmarks"]
        try:
            content = subprocess.check_output(command, cwd=ROOT, stderr=subprocess.DEVNULL)
        except (FileNotFoundError, subprocess.CalledProcessError):
            return None
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            archive.extractall(folder, filter="data")
    return Version("0.1.0", folder.resolve())
