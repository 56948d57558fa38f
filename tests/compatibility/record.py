"""Record the files in ``release/`` by running the release, which is exported from the git history.

Usage: ``PYTHONPATH=tests/support python tests/compatibility/record.py [PART...]``
"""

import json
import sys
import tempfile
from pathlib import Path

from release import RECORDED, export_release, write_snapshot

HERE = Path(__file__).resolve().parent
BUNDLED_TASKS = (
    "foedus.examples.heart.task:task_for",
    "foedus.examples.shakespeare.task:task_for",
    "foedus.simulations.datasets.classifier:classifier",
)


def record_interfaces(release, folder):
    names = release.python(HERE / "find_public_names.py").split()
    for name, items in json.loads(release.python(HERE / "describe_interfaces.py", *names)).items():
        write_snapshot(name, items)


def record_constants(release, folder):
    write_snapshot("constants", json.loads(release.python(HERE / "describe_constants.py")))


def record_task_digests(release, folder):
    outputs = {
        task: release.python("-m", "foedus", "task", "digest", task, "--json", cwd=folder) for task in BUNDLED_TASKS
    }
    write_snapshot("tasks", {task: json.loads(output)["data"]["code_sha256"] for task, output in outputs.items()})


def record_json(release, folder):
    write_snapshot("json", json.loads(release.python(HERE / "describe_json.py", cwd=folder)))


def record_homes(release, folder):
    release.python(HERE / "write_homes.py", RECORDED / "homes.tar.xz", cwd=folder)


PARTS = {
    "interfaces": record_interfaces,
    "constants": record_constants,
    "tasks": record_task_digests,
    "json": record_json,
    "homes": record_homes,
}

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as code:
        release = export_release(Path(code))
        for part in sys.argv[1:] or PARTS:
            with tempfile.TemporaryDirectory() as folder:
                PARTS[part](release, Path(folder))
