"""Running a benchmark of this checkout with the code of a release, exported from the git history."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

RELEASES = {"0.3.0": "97678bea", "0.4.0": "0b34b6ae", "0.5.0": "966a7a26", "0.6.0": "b1126e35"}
ROOT = Path(__file__).resolve().parents[2]
# The releases have the same C sources as the checkout, and would fall back to NumPy without its extensions.
EXTENSIONS = ("aggregators/compute/*.so", "privacy/committee/mpc/*.so")


def run_with_release(release: str, arguments: Sequence[str]) -> list[dict[str, Any]]:
    """Run a benchmark, given its file and arguments, and return its rows with the release in their names."""
    export = ["git", "archive", "--prefix=foedus/", RELEASES[release]]
    with tempfile.TemporaryDirectory(prefix="foedus-release-") as folder:
        extract = ["tar", "-xf", "-", "-C", folder]
        subprocess.run(extract, input=subprocess.check_output(export, cwd=ROOT), check=True)
        for pattern in EXTENSIONS:
            for path in ROOT.glob(pattern):
                shutil.copy(path, Path(folder, "foedus", path.relative_to(ROOT)))
        environment = os.environ | {"PYTHONPATH": folder}
        output = subprocess.check_output([sys.executable, *arguments, "--json"], env=environment, cwd=folder)
    return [row | {"name": f"{row['name']}, release {release}"} for row in json.loads(output)["rows"]]
