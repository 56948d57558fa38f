"""Record the files in ``release/`` by running the release, which is exported from the git history.

Usage: ``PYTHONPATH=tests/support python tests/compatibility/record.py [PART...]``
"""

import json
import sys
import tempfile
from pathlib import Path

from release import export_release, write_snapshot

HERE = Path(__file__).resolve().parent


def record_interfaces(release, folder):
    names = release.python(HERE / "find_public_names.py").split()
    for name, items in json.loads(release.python(HERE / "describe_interfaces.py", *names)).items():
        write_snapshot(name, items)


PARTS = {"interfaces": record_interfaces}

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as code:
        release = export_release(Path(code))
        for part in sys.argv[1:] or PARTS:
            with tempfile.TemporaryDirectory() as folder:
                PARTS[part](release, Path(folder))
