"""The environment that Ray's head inherits. No test here starts Ray."""

import os
import re
import subprocess
import tempfile
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest
from foedus.core.ray_start import quiet_ray_start

ROOT = Path(__file__).resolve().parents[2]
SCANNED = re.compile(r".*\.(py|md|ipynb|sh|sbatch|toml|ya?ml)|Makefile|Dockerfile|run")
START = re.compile(
    r'\bray\.init\((?!address="auto")|from ray import .*\binit\b|(run|start)_simulation\('
    r'|(?<!`)\b(ray[", )]+start|flwr[", ()]+run)\b|flower-simulation|--simulation\b'
)
# The number of lines that match START and are safe for another reason.
SAFE_STARTS = {
    "benchmarks/support/flower.py": 2,  # every process gets the environment of quiet_ray_start
    "examples/flower/README.md": 2,  # the app calls guard_ray_start
    "tests/simulations/flower/test_app.py": 2,  # the same app
    "tests/simulations/flower/test_ray_guard.py": 1,  # ray.init is a stub
}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    (home := tmp_path / "home").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "")  # restored afterwards
    monkeypatch.delenv("RAY_USAGE_STATS_ENABLED")
    return home


def test_child_finds_the_cluster_file_and_the_users_files(home):
    (home / "token").write_text("mine\n")
    script = "cat ~/ray_bootstrap_config.yaml ~/token; echo $RAY_USAGE_STATS_ENABLED"
    with quiet_ray_start():
        assert subprocess.check_output(["sh", "-c", script], text=True).split() == ["{}", "mine", "0"]
    assert os.environ["HOME"] == str(home)
    assert [path.name for path in home.iterdir()] == ["token"]


def test_installed_ray_skips_the_metadata_requests(monkeypatch):
    usage = pytest.importorskip("ray._common.usage.usage_lib")
    http = Mock()
    monkeypatch.setattr(usage, "requests", http)
    head = Path(usage.__file__).parents[2] / "dashboard/modules/usage_stats/usage_stats_head.py"
    (path,) = re.findall(r'get_cluster_config_to_report\(\s*os.path.expanduser\("(.*?)"\)', head.read_text())
    with quiet_ray_start():
        usage.get_cluster_config_to_report(Path(path).expanduser())
    assert http.mock_calls == []


def list_unguarded_starts(text):
    """Return the lines that may start Ray, unless they open a ``quiet_ray_start`` block."""
    lines = pairwise(["", *text.splitlines()])
    return [line.strip() for before, line in lines if START.search(line) and "with quiet_ray_start()" not in before]


@pytest.mark.parametrize("line", ["ray.init()", "ray start --head", "flwr run .", "run_simulation(server, client, 2)"])
def test_scan_finds_a_start(line):
    assert list_unguarded_starts(line) == [line]
    assert list_unguarded_starts(f"with quiet_ray_start():\n    {line}") == []


def test_every_start_of_ray_is_guarded():
    found = {}
    for folder, children, names in os.walk(ROOT):
        children[:] = [name for name in children if not re.fullmatch(r"\.(?!ci).*|build|dist|node_modules", name)]
        for path in (Path(folder, name) for name in names if SCANNED.fullmatch(name)):
            text = path.read_text(encoding="utf-8")
            if re.search(r"\bray\b|flwr|flower", text):
                found[str(path.relative_to(ROOT))] = len(list_unguarded_starts(text))
    del found["tests/core/test_ray_start.py"]
    assert {path: count for path, count in found.items() if count} == SAFE_STARTS
