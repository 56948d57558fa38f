"""Record the files in ``releases/RELEASE`` by running that release, which is exported from the git history.

Usage: ``PYTHONPATH=tests/support python tests/upgrades/record.py RELEASE [PART...]``

First add the release to ``tests/support/release.py``. Afterwards, delete the previous release's ``constants.tsv`` and
``json.tsv``. ``releases/README.md`` describes the files.
"""

import json
import sys
import tempfile
from pathlib import Path

from release import RELEASES

HERE = Path(__file__).resolve().parent
ARCHIVES = ("homes", "studies", "automatic", "scaled", "modes", "code")
SNAPSHOTS = ("constants", "json", "balances", "api")
USER = {"LOGNAME": "administrator"}  # each approval stores it


def record(release, code, part, folder):
    if part in ARCHIVES:
        code.python(HERE / f"write_{part}.py", release.recorded / f"{part}.tar.xz", cwd=folder, env=USER)
        return
    if part == "balances":
        release.extract_sites(folder)
    elif part == "policies":  # only for a release whose successor retires keys
        folder = release.recorded / "toml"
    release.write_snapshot(part, json.loads(code.python(HERE / f"describe_{part}.py", cwd=folder)))


def write_metadata(release, code):
    """Shadow the installed distribution, whose version would otherwise appear in the ledgers."""
    folder = code.path / f"foedus-{release.name}.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: foedus\nVersion: {release.name}\n")


if __name__ == "__main__":
    release = RELEASES[sys.argv[1]]
    code = release.export()
    write_metadata(release, code)
    release.recorded.mkdir(exist_ok=True)
    for part in sys.argv[2:] or (*ARCHIVES, *SNAPSHOTS):
        with tempfile.TemporaryDirectory() as folder:
            record(release, code, part, Path(folder))
