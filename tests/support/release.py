"""The releases whose state is recorded, and a way to run a release's code from the git history."""

import atexit
import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True)
class Version:
    """A version of foedus. ``path`` is the folder that contains its package; None selects the installed one."""

    path: Path | None = None

    @property
    def environment(self):
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FOEDUS_")}
        folders = filter(None, (self.path, Path(__file__).parent, os.environ.get("PYTHONPATH")))
        return inherited | {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(map(str, folders))}

    def python(self, *arguments, cwd=None, env=None):
        """Run the interpreter and return its standard output."""
        command = [sys.executable, *map(str, arguments)]
        env = self.environment | (env or {})
        done = subprocess.run(command, env=env, cwd=cwd, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


CURRENT = Version()


@dataclass(frozen=True)
class Release:
    """A released version, and the files that ``tests/upgrades/record.py`` recorded from it."""

    name: str
    commit: str
    schema: int  # of the server's database

    @property
    def recorded(self):
        return ROOT / "tests" / "upgrades" / "releases" / self.name

    def is_in_history(self):
        """Return whether the commit is available. Shallow clones and source archives lack it."""
        try:
            return subprocess.run(["git", "cat-file", "-e", self.commit], cwd=ROOT, capture_output=True).returncode == 0
        except FileNotFoundError:
            return False

    @cache  # noqa: B019  (releases live as long as the process; tests share their bytecode and fork server)
    def export(self):
        """Export the code and return it as a ``Version``.

        If the commit is missing, skip the test, or fail it if REQUIRE_RELEASES is set.
        """
        if not self.is_in_history():
            reason = f"needs commit {self.commit} (release {self.name}); run `git fetch --unshallow`"
            (pytest.fail if os.environ.get("REQUIRE_RELEASES") else pytest.skip)(reason)
        folder = Path(tempfile.mkdtemp(prefix="foedus-release-"))
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
        command = ["git", "archive", "--prefix=foedus/", self.commit, ".", ":!tests", ":!benchmarks"]
        with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(command, cwd=ROOT))) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # added in Python 3.11.4
            archive.extractall(folder)  # noqa: S202
        version = Version(folder)
        imported = version.python("-P", "-c", "import foedus.errors; print(foedus.errors.__file__)")
        assert Path(imported.strip()).is_relative_to(folder), imported
        return version

    def extract_sites(self, folder):
        """Extract the sites' homes of every archive into ``folder/ARCHIVE``."""
        for path in self.recorded.glob("*.tar.xz"):
            with tarfile.open(path) as archive:
                archive.extraction_filter = getattr(tarfile, "tar_filter", None)  # added in Python 3.11.4
                members = [member for member in archive if re.match(r"([\w-]+/)?site-\d", member.name)]
                archive.extractall(folder / path.name.removesuffix(".tar.xz"), members)  # noqa: S202

    def read_snapshot(self, name):
        """Read lines of the form ``item<TAB>description``. The description is optional."""
        text = (self.recorded / f"{name}.tsv").read_text(encoding="utf-8")
        return dict(line.partition("\t")[::2] for line in text.splitlines())

    def write_snapshot(self, name, items):
        lines = (f"{item}\t{description}".rstrip() + "\n" for item, description in sorted(items.items()))
        (self.recorded / f"{name}.tsv").write_text("".join(lines), encoding="utf-8")


V0_1 = Release("0.1.0", "fdae260", 9)
V0_2 = Release("0.2.0", "3ba2e36", 21)  # its ``__version__`` is "0.1.0" too
V0_3 = Release("0.3.0", "97678bea", 32)
V0_4 = Release("0.4.0", "0b34b6ae", 39)
V0_5 = Release("0.5.0", "966a7a26", 41)
V0_6 = Release("0.6.0", "b1126e35", 42)
V0_7 = Release("0.7.0", "196cd283", 42)
V0_8 = Release("0.8.0", "ee173bdb", 43)
V0_9 = Release("0.9.0", "4260a8ad", 43)
RELEASES = {release.name: release for release in (V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9)}
LATEST = V0_9
PREVIOUS = V0_8  # the latest release of an earlier minor version, from which the changelog upgrades
each_release = pytest.mark.parametrize("release", RELEASES.values(), ids=RELEASES)
