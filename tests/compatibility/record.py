"""Record the files in ``releases/RELEASE`` by running that release, which is exported from the git history.

Usage: ``PYTHONPATH=tests/support python tests/compatibility/record.py RELEASE [PART...]``
"""

import json
import sys
import tempfile
from pathlib import Path

from public_names import read_listed, read_released, select_public, strip_member
from release import RELEASES, V0_1, V0_2, V0_3, V0_4, V0_5

HERE = Path(__file__).resolve().parent
BUNDLED_TASKS = (
    "foedus.examples.heart.task:task_for",
    "foedus.examples.shakespeare.task:task_for",
    "foedus.simulations.datasets.classifier:classifier",
)
USER = {"LOGNAME": "administrator"}  # each approval stores it


def record_interfaces(release, code, folder):
    listed = read_listed(code.path / "foedus")
    released = read_released("python", release)
    names = sorted(listed | set(map(strip_member, released)))
    interfaces = json.loads(code.python(HERE / "describe_interfaces.py", *names))
    interfaces["python"] = select_public(interfaces["python"], listed, released)
    for name, items in interfaces.items():
        release.write_snapshot(name, items)


def record_modules(release, code, folder):
    listed = {name.partition(":")[0] for name in read_listed(code.path / "foedus")}
    release.write_snapshot("modules", dict.fromkeys(listed | read_released("modules", release), ""))


def record_constants(release, code, folder):
    release.write_snapshot("constants", json.loads(code.python(HERE / "describe_constants.py")))


def record_task_digests(release, code, folder):
    outputs = {
        task: code.python("-m", "foedus", "task", "digest", task, "--json", cwd=folder) for task in BUNDLED_TASKS
    }
    release.write_snapshot(
        "tasks", {task: json.loads(output)["data"]["code_sha256"] for task, output in outputs.items()}
    )


def record_json(release, code, folder):
    release.write_snapshot("json", json.loads(code.python(HERE / "describe_json.py", release.name, cwd=folder)))


def record_homes(release, code, folder):
    script = "write_homes.py" if release is V0_1 else "write_interrupted_runs.py"
    code.python(HERE / script, release.recorded / "homes.tar.xz", cwd=folder)


def record_studies(release, code, folder):
    if release not in (V0_1, V0_2):
        code.python(HERE / "write_studies.py", release.recorded / "studies.tar.xz", cwd=folder, env=USER)


def record_splits(release, code, folder):
    if release is V0_4:
        code.python(HERE / "write_splits.py", release.recorded / "splits.tar.xz", cwd=folder, env=USER)


def record_automatic(release, code, folder):
    if release not in (V0_1, V0_2, V0_3, V0_4):
        code.python(HERE / "write_automatic.py", release.recorded / "automatic.tar.xz", cwd=folder, env=USER)


def record_scaled(release, code, folder):
    if release not in (V0_1, V0_2, V0_3, V0_4, V0_5):
        code.python(HERE / "write_scaled.py", release.recorded / "scaled.tar.xz", cwd=folder, env=USER)


def write_metadata(release, code):
    """Shadow the installed distribution, whose version would otherwise appear in the ledgers."""
    folder = code.path / f"foedus-{release.name}.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: foedus\nVersion: {release.name}\n")


PARTS = {
    "interfaces": record_interfaces,
    "modules": record_modules,
    "constants": record_constants,
    "tasks": record_task_digests,
    "json": record_json,
    "homes": record_homes,
    "studies": record_studies,
    "splits": record_splits,
    "automatic": record_automatic,
    "scaled": record_scaled,
}

if __name__ == "__main__":
    release = RELEASES[sys.argv[1]]
    code = release.export()
    write_metadata(release, code)
    release.recorded.mkdir(exist_ok=True)
    for part in sys.argv[2:] or PARTS:
        with tempfile.TemporaryDirectory() as folder:
            PARTS[part](release, code, Path(folder))
