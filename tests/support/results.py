"""Pytest plugin that records each test's outcome and CPU time as it ends, and resumes an interrupted run.

The CPU time includes the processes that the test started. That of a fixture which outlives the test is recorded apart,
because other tests share it. ``costs.py`` derives the tiers and shards from these records.
"""

import json
import os
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from changes import GitError, git

RESULTS = Path("build/test-results.jsonl")
PASSED = pytest.StashKey[list]()


def read_results(root):
    """Return the latest record of each test, by node ID."""
    records = {}
    with suppress(FileNotFoundError), (root / RESULTS).open() as file:
        for line in file:
            with suppress(json.JSONDecodeError):  # a killed run may leave half a line
                record = json.loads(line)
                records[record["test"]] = record
    return records


def _list_descendants(pid):
    """Like ``psutil``, but without reading every process of the machine, which takes longer than most tests."""
    children = []
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                children += map(int, (thread / "children").read_bytes().split())
    return children + [descendant for child in children for descendant in _list_descendants(child)]


def read_cpu_seconds():
    """Return the CPU time of this process and of its descendants, running or ended."""
    times = os.times()
    seconds = time.process_time() + times.children_user + times.children_system
    for pid in _list_descendants(os.getpid()):
        with suppress(psutil.Error):
            seconds += sum(psutil.Process(pid).cpu_times()[:4])
    return seconds


def pytest_addoption(parser):
    parser.addoption("--resume", metavar="COMMIT", help="leave out the modules that passed at this commit or later")


def pytest_configure(config):
    config.pluginmanager.register(Recorder(config.rootpath))
    if hasattr(config, "workerinput"):  # xdist requires all workers to select the same tests
        config.stash[PASSED] = config.workerinput["passed"]
    else:
        config.stash[PASSED] = _list_passed(config.rootpath, config.getoption("resume"))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["passed"] = node.config.stash[PASSED]


def _list_passed(root, since):
    if since is None:
        return []
    try:
        commits = {*git(root, "rev-list", "-1", since), *git(root, "rev-list", f"{since}..HEAD")}
    except GitError as error:
        raise pytest.UsageError(f"cannot resume from {since!r}: {error}. Name a commit, such as HEAD.") from None
    recent = [record for record in read_results(root).values() if record["commit"] in commits]
    return [record["test"] for record in recent if record["outcome"] == "passed"]


@pytest.hookimpl(trylast=True)  # after the tier, -k and -m have been applied
def pytest_collection_modifyitems(config, items):
    passed = set(config.stash[PASSED])
    unfinished = {item.path for item in items if item.nodeid not in passed}
    config.hook.pytest_deselected(items=[item for item in items if item.path not in unfinished])
    items[:] = [item for item in items if item.path in unfinished]


def pytest_sessionfinish(session):
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.stash[PASSED]:
        session.exitstatus = pytest.ExitCode.OK


class Recorder:
    def __init__(self, root):
        self.path, self.commit = root / RESULTS, None
        with suppress(GitError, FileNotFoundError):  # a source archive has no history
            [self.commit] = git(root, "rev-parse", "HEAD")
        self.outcome, self.fixtures, self.cpu_seconds = "passed", {}, None

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        before = read_cpu_seconds()
        try:
            return (yield)
        finally:
            self.fixtures[fixturedef.argname] = round(max(0, read_cpu_seconds() - before), 3)

    def pytest_runtest_logreport(self, report):
        if self.outcome != "failed" and not report.passed:
            self.outcome = report.outcome

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self.outcome, self.fixtures = "passed", {}
        used = item._request._fixture_defs  # filled during the test, also by ``getfixturevalue``
        before, started = self.cpu_seconds or read_cpu_seconds(), time.monotonic()
        result = yield
        self.cpu_seconds = read_cpu_seconds()
        shared = [name for name, fixture in used.items() if fixture.scope != "function"]
        record = {
            "test": item.nodeid,
            "commit": self.commit,
            "outcome": self.outcome,
            "seconds": round(time.monotonic() - started, 3),
            "cpu_seconds": round(max(0, self.cpu_seconds - before - sum(self.fixtures.values())), 3),
            "fixtures": {name: self.fixtures.get(name, 0) for name in shared},
        }
        self.path.parent.mkdir(exist_ok=True)
        with self.path.open("a") as file:
            file.write(json.dumps(record) + "\n")
        return result
