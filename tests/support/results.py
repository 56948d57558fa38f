"""Pytest plugin that records each test's outcome and CPU time as it ends, and resumes an interrupted run.

The CPU time includes the processes that the test started. That of a fixture which outlives the test is recorded apart,
because other tests share it. ``costs.py`` derives the tiers and shards from these records.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from changes import GitError
from progress import Progress, read_records
from tiers import keep_only, name_module

RESULTS = Path("build/test-results.jsonl")
DONE = pytest.StashKey[list]()
# A skip counts only in a file of its own, since another run may have skipped a test for lack of a service.
DONE_IN_OWN_FILE = ("passed", "skipped")


def read_results(root):
    """Return the latest record of each test, by node ID."""
    return read_records(root / RESULTS)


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
    parser.addoption("--progress", metavar="FILE", type=Path, help="also record outcomes here, and resume from here")


def pytest_configure(config):
    own = config.getoption("progress")
    files = [Progress(config.rootpath, path) for path in (RESULTS, own) if path]
    config.pluginmanager.register(Recorder(files))
    since = config.getoption("resume")
    if hasattr(config, "workerinput"):  # xdist requires all workers to select the same tests
        config.stash[DONE] = config.workerinput["done"]
    elif since is None:
        config.stash[DONE] = []
    else:
        try:
            config.stash[DONE] = list(files[-1].list_done(since, DONE_IN_OWN_FILE if own else ("passed",)))
        except GitError as error:
            raise pytest.UsageError(f"cannot resume from {since!r}: {error}. Name a commit, such as HEAD.") from None


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["done"] = node.config.stash[DONE]


@pytest.hookimpl(trylast=True)  # after the tier, the sample, -k and -m have been applied
def pytest_collection_modifyitems(config, items):
    if own := config.getoption("progress"):
        selected = config.rootpath / own.with_suffix(".selected")
        selected.parent.mkdir(parents=True, exist_ok=True)
        selected.write_text("".join(f"{item.nodeid}\n" for item in items))
    done = set(config.stash[DONE])
    unfinished = {name_module(item) for item in items if item.nodeid not in done}
    keep_only(config, items, [item for item in items if name_module(item) in unfinished])


def list_unfinished(progress, since):
    """Return the modules that a run with ``--progress`` has left, or None if it has not collected its tests yet."""
    selected = progress.path.with_suffix(".selected")
    if not selected.exists():
        return None
    left = set(selected.read_text().splitlines()) - progress.list_done(since, DONE_IN_OWN_FILE)
    return sorted({test.partition("::")[0] for test in left})


def pytest_sessionfinish(session):
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.stash[DONE]:
        session.exitstatus = pytest.ExitCode.OK


class Recorder:
    def __init__(self, files):
        self.files, self.outcome, self.fixtures, self.cpu_seconds = files, "passed", {}, None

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
        costs = {
            "seconds": round(time.monotonic() - started, 3),
            "cpu_seconds": round(max(0, self.cpu_seconds - before - sum(self.fixtures.values())), 3),
            "fixtures": {name: self.fixtures.get(name, 0) for name in shared},
        }
        for file in self.files:
            file.add(item.nodeid, self.outcome, **costs)
        return result
