"""No descendant of a supervised process survives it or its supervisor."""

import signal
import subprocess
import sys
import time

import psutil
import pytest
from foedus.core.supervision import process_tree
from foedus.core.supervision.process_tree import ProcessTree, describe_exit
from linux import needs_linux

pytestmark = pytest.mark.no_fork

# A child, a child in its own session, and a daemon whose parent has exited. All ignore SIGTERM.
FAMILY = """
trap '' TERM
sleep 600 & echo $! >> {file}
setsid sleep 600 & echo $! >> {file}
(setsid sleep 600 & echo $! >> {file})
echo $$ >> {file}
exec sleep 600
"""


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def find_family(file):
    until(lambda: file.exists() and len(file.read_text().split()) == 4)
    return [psutil.Process(int(pid)) for pid in file.read_text().split()]


def all_gone(processes):
    return not any(process.is_running() for process in processes)


@needs_linux("adopting descendants in other sessions")
def test_kill_ends_every_descendant(tmp_path):
    tree = ProcessTree(["sh", "-c", FAMILY.format(file=tmp_path / "pids")])
    family = find_family(tmp_path / "pids")
    assert (tree.poll(), tree.pid) == (None, family[-1].pid)
    tree.kill()
    assert all_gone(family)


@needs_linux("adopting descendants in other sessions")
def test_a_crash_ends_every_descendant(tmp_path):
    tree = ProcessTree(["sh", "-c", FAMILY.format(file=tmp_path / "pids")])
    family = find_family(tmp_path / "pids")
    tree.send_signal(signal.SIGKILL)
    until(lambda: tree.poll() is not None and all_gone(family))
    assert describe_exit(tree.poll()) == "was killed by SIGKILL"
    tree.kill()


@needs_linux("adopting descendants in other sessions")
def test_killing_the_supervisor_ends_every_descendant(tmp_path):
    code = f"import sys, time; from {process_tree.__name__} import *; t = ProcessTree(sys.argv[1:]); time.sleep(600)"
    with subprocess.Popen([sys.executable, "-c", code, "sh", "-c", FAMILY.format(file=tmp_path / "pids")]) as parent:
        try:
            family = find_family(tmp_path / "pids")
        finally:
            parent.kill()
    until(lambda: all_gone(family))


def test_exit_status_and_environment():
    tree = ProcessTree(["/bin/sh", "-c", "exit $STATUS"], {"STATUS": "7"})
    until(lambda: tree.poll() is not None)
    assert describe_exit(tree.poll()) == "exited with status 7"
    tree.kill()


@pytest.mark.parametrize(
    ("command", "kills", "expected"), [("kill -9 $$", 1, True), ("kill -9 $$", 0, False), (":", 1, False)]
)
def test_out_of_memory_needs_sigkill_and_a_kill_by_the_kernel(monkeypatch, command, kills, expected):
    counts = iter([3, 3 + kills])
    monkeypatch.setattr(process_tree, "_count_oom_kills", lambda: next(counts))
    tree = ProcessTree(["sh", "-c", command])
    until(lambda: tree.poll() is not None)
    assert tree.was_out_of_memory() == expected
    tree.kill()


def test_a_missing_program_is_an_error():
    with pytest.raises(FileNotFoundError):
        ProcessTree(["no-such-program"])
