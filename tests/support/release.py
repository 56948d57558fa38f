"""Run programs with the code of release 0.1.0, exported from the git history, or with the current code."""

import io
import os
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

COMMIT = "fdae260"
ROOT = Path(__file__).resolve().parents[2]
RECORDED = ROOT / "tests" / "compatibility" / "release"


@dataclass(frozen=True)
class Version:
    """A version of foedus. ``path`` is the folder that contains its package; None selects the installed one."""

    path: Path | None = None

    @property
    def environment(self):
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FOEDUS_")}
        folders = filter(None, (self.path, Path(__file__).parent, os.environ.get("PYTHONPATH")))
        return inherited | {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(map(str, folders))}

    def python(self, *arguments, cwd=None):
        """Run the interpreter and return its standard output."""
        command = [sys.executable, *map(str, arguments)]
        done = subprocess.run(command, env=self.environment, cwd=cwd, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


CURRENT = Version()


def has_history():
    """Return whether the release commit is available. Shallow clones and source archives lack it."""
    try:
        return subprocess.run(["git", "cat-file", "-e", COMMIT], cwd=ROOT, capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


def export_release(folder):
    """Export the release into ``folder`` and check that its processes import that copy."""
    command = ["git", "archive", "--prefix=foedus/", COMMIT, ".", ":!tests", ":!benchmarks"]
    with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(command, cwd=ROOT))) as archive:
        archive.extractall(folder, filter="data")
    release = Version(folder)
    imported = release.python("-P", "-c", "import foedus.errors; print(foedus.errors.__file__)")
    assert Path(imported.strip()).is_relative_to(folder), imported
    return release


def read_snapshot(name):
    """Read lines of the form ``item<TAB>description``. The description is optional."""
    text = (RECORDED / f"{name}.tsv").read_text(encoding="utf-8")
    return dict(line.partition("\t")[::2] for line in text.splitlines())


def write_snapshot(name, items):
    lines = (f"{item}\t{description}".rstrip() + "\n" for item, description in sorted(items.items()))
    (RECORDED / f"{name}.tsv").write_text("".join(lines), encoding="utf-8")
