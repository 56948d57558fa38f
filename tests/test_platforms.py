"""macOS, imitated by hiding what it lacks, and the refusal of Windows."""

import errno
import fcntl
import json
import os
import re
import resource
import runpy
import select
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from foedus.core import files
from foedus.core.supervision import keeper
from foedus.core.supervision.process_tree import ProcessTree
from foedus.errors import StoreError
from foedus.server.monitoring.open_files import raise_open_file_limit

pytestmark = pytest.mark.no_fork

ROOT = Path(__file__).resolve().parents[1]
MACOS = ROOT / "tests" / "support" / "macos"
F_FULLFSYNC = 51


def test_linux_only_names_are_used_only_where_they_are_checked_for():
    missing = runpy.run_path(str(MACOS / "sitecustomize.py"))["MISSING_NAMES"]
    use = re.compile("|".join(rf"{module}\.(?:{names.replace(' ', '|')})\b" for module, names in missing.items()))
    packages = [path.parent for path in ROOT.glob("*/__init__.py")]
    sources = {path: path.read_text() for package in packages for path in package.rglob("*.py")}
    uses = [(path, *name.split(".")) for path, text in sources.items() for name in use.findall(text)]
    assert uses
    assert [(path, name) for path, module, name in uses if f'hasattr({module}, "{name}")' not in sources[path]] == []


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("arguments", [["heart"], ["hospitals"], ["shakespeare"]], ids=" ".join)
def test_a_demo_finishes_without_what_macos_lacks(tmp_path, arguments):
    environment = os.environ | {"PYTHONPATH": str(MACOS), "DEMO_JSON": str(tmp_path / "result.json")}
    command = [sys.executable, "-m", "foedus", "demo", *arguments]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads((tmp_path / "result.json").read_text())


@pytest.mark.parametrize("ending", ["exit 3", "wait"])
def test_without_proc_the_keeper_kills_the_process_group(tmp_path, monkeypatch, ending):
    script = f"import runpy; runpy.run_path({str(MACOS / 'sitecustomize.py')!r}, run_name='sitecustomize')\n"
    (tmp_path / "keeper.py").write_text(script + f"runpy.run_path({keeper.__file__!r}, run_name='__main__')")
    monkeypatch.setattr(keeper, "__file__", str(tmp_path / "keeper.py"))
    reader, writer = os.pipe()
    code = "import os, sys, time; os.write(int(sys.argv[1]), b'%d' % os.getpid()); time.sleep(600)"
    shell = f'"$0" -S -c "$1" {writer} & while [ ! -e {tmp_path}/go ]; do sleep 0.01; done; {ending}'
    tree = ProcessTree(["sh", "-c", shell, sys.executable, code], descriptors=[writer])
    os.close(writer)
    with open(reader, "rb", buffering=0) as pipe:
        assert psutil.Process(int(pipe.read(16))).is_running()
        (tmp_path / "go").touch()
        if ending == "wait":
            tree.kill()
        assert select.select([pipe], [], [], 60)[0]
        assert pipe.read(1) == b""  # every process that held the pipe has exited
    if ending != "wait":
        while tree.poll() is None:
            time.sleep(0.01)
        assert tree.poll() == 3
        tree.kill()


@pytest.mark.parametrize(
    ("failure", "expected"), [(None, ["full", "full"]), (errno.ENOTSUP, ["full", "fsync", "full", "fsync"])]
)
def test_a_durable_write_flushes_the_drives_cache_where_it_can(tmp_path, monkeypatch, failure, expected):
    calls = imitate_full_sync(monkeypatch, failure)
    files.write(tmp_path / "file", b"content")
    assert calls == expected


def test_a_failed_full_sync_is_not_hidden_by_fsync(tmp_path, monkeypatch):
    imitate_full_sync(monkeypatch, errno.EIO)
    with pytest.raises(StoreError, match="Input/output error"):
        files.write(tmp_path / "file", b"content")


def imitate_full_sync(monkeypatch, failure):
    calls = []

    def control(_descriptor, command):
        assert command == F_FULLFSYNC
        calls.append("full")
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _descriptor: calls.append("fsync"))
    return calls


def test_the_open_file_limit_is_raised_if_unlimited_is_rejected(monkeypatch):
    limits = [(256, resource.RLIM_INFINITY)]

    def set_limit(_kind, limit):
        if limit[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(limit)

    monkeypatch.setattr(resource, "getrlimit", lambda _kind: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    raise_open_file_limit()
    assert limits[-1] == (10_240, resource.RLIM_INFINITY)


@pytest.mark.parametrize(
    ("program", "status", "start"), [(r"C:\env\Scripts\foedus.exe", 2, "foedus: "), ("train.py", 1, "Traceback")]
)
def test_windows_is_refused_at_import(tmp_path, program, status, start):
    code = f"import pathlib, sys; sys.platform, sys.argv = 'win32', [{program!r}]; import foedus"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == status
    assert done.stderr.startswith(start)
    assert "install WSL 2" in done.stderr.splitlines()[-1]
