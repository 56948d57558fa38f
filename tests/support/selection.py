"""Pytest plugin that runs the modules related to a change first, rotates through the others, and stops in time.

Modules stay whole and in their own order, because their tests share running federations.
"""

import time
from collections import Counter, defaultdict
from pathlib import PurePosixPath

import pytest
from changes import GitError, changes_since, count_commits, recent_changes, score_modules

RECENT = "recent"
RELATED_PER_ROTATED = 2
COMMITS_PER_ROTATED = 5  # a push of 50 commits advances the rotation by about as many modules as one CI run completes
GRACE_SECONDS = 450  # a test starts only if its timeout expires within this time after --stop-after
OUT_OF_TIME = "left out: --stop-after has passed"

SETTINGS = pytest.StashKey[dict]()


def pytest_addoption(parser):
    parser.addoption(
        "--changed",
        metavar="BASE",
        help=f"run the modules related to the changes since a commit, closest first; '{RECENT}' uses the last commits",
    )
    parser.addoption("--rotate", action="store_true", help="with --changed, also run the other modules in rotation")
    parser.addoption("--stop-after", type=float, metavar="SECONDS", help="start no test after this time")


def pytest_configure(config):
    if hasattr(config, "workerinput"):  # xdist requires all workers to select the same tests
        config.stash[SETTINGS] = config.workerinput["selection"]
        return
    config.stash[SETTINGS] = _read_settings(config)
    if config.getoption("changed") or config.getoption("stop_after") is not None:
        config.option.loadscopereorder = False
        config.pluginmanager.register(Summary())


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["selection"] = node.config.stash[SETTINGS]


def _read_settings(config):
    base, seconds, root = config.getoption("changed"), config.getoption("stop_after"), config.rootpath
    settings = {"changes": None, "position": None, "deadline": None if seconds is None else time.monotonic() + seconds}
    if config.getoption("rotate") and not base:
        raise pytest.UsageError(f"--rotate needs --changed, for example --changed={RECENT}")
    try:
        if base:
            settings["changes"] = recent_changes(root) if base == RECENT else changes_since(root, base)
        if config.getoption("rotate"):
            settings["position"] = count_commits(root) // COMMITS_PER_ROTATED
    except GitError as error:
        raise pytest.UsageError(
            f"cannot find the changes since {base!r}: {error}. Name a commit that this clone has, or {RECENT!r}."
        ) from None
    return settings


def order_modules(modules, scores, position):
    """Return the modules to run, in order, each with the reason: "related" or "rotation".

    Without a ``position``, only related modules run. The rotation covers all modules, so that a module with a low
    score also gets its turn. It is sorted by file name, which mixes expensive folders with cheap ones.
    """
    cycle = sorted(modules, key=lambda module: (PurePosixPath(module).name, module))
    start = (position or 0) % max(1, len(cycle))
    cycle = cycle[start:] + cycle[:start]
    related = sorted((module for module in cycle if module in scores), key=lambda module: -scores[module])
    if position is None:
        return dict.fromkeys(related, "related")
    order = {}
    for rotated in cycle:
        waiting = [module for module in related if module not in order]
        order.update(dict.fromkeys(waiting[:RELATED_PER_ROTATED], "related"))
        order.setdefault(rotated, "rotation")
    return order


@pytest.hookimpl(trylast=True)  # after the tier, -k and -m have been applied
def pytest_collection_modifyitems(config, items):
    settings = config.stash[SETTINGS]
    if settings["changes"] is None:
        return
    by_module = defaultdict(list)
    for item in items:
        by_module[item.nodeid.partition("::")[0]].append(item)
    scores = score_modules(config.rootpath, list(by_module), settings["changes"])
    order = order_modules(list(by_module), scores, settings["position"])
    config.hook.pytest_deselected(items=[item for name in by_module if name not in order for item in by_module[name]])
    items.clear()
    for module, reason in order.items():
        for item in by_module[module]:
            item.user_properties.append(("selected", reason))
            items.append(item)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    deadline = item.config.stash[SETTINGS]["deadline"]
    if deadline is None:
        return
    timeout = item.get_closest_marker("timeout")
    overrun = max(0, timeout.args[0] - GRACE_SECONDS) if timeout else 0
    if time.monotonic() + overrun >= deadline:
        pytest.skip(OUT_OF_TIME)


def _is_left_out(report):
    return report.skipped and OUT_OF_TIME in str(report.longrepr)


class Summary:
    """Prints which modules ran, and which were left out for lack of time."""

    def __init__(self):
        self.reasons, self.started, self.left_out, self.seconds = {}, Counter(), Counter(), Counter()

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report):
        return ("", "", "") if _is_left_out(report) else None

    def pytest_runtest_logreport(self, report):
        module = report.nodeid.partition("::")[0]
        self.reasons[module] = dict(report.user_properties).get("selected", "selected")
        self.seconds[module] += report.duration
        if report.when == "setup":
            (self.left_out if _is_left_out(report) else self.started)[module] += 1

    def pytest_sessionfinish(self, session):
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.getoption("changed"):
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter, config):
        write = terminalreporter.write_line
        terminalreporter.section("selection")
        if (changes := config.stash[SETTINGS]["changes"]) is not None:
            write(f"changed files: {len(changes)}; selected modules: {len(self.reasons)}")
        for module, count in self.started.items():
            details = f"{self.reasons[module]}, {self.seconds[module]:.0f} s"
            if left_out := self.left_out[module]:
                details += f", {left_out} of {count + left_out} tests left out"
            write(f"ran {module} ({details})")
        missed = [module for module in self.left_out if module not in self.started]
        for module in missed:
            write(f"left out {module} ({self.reasons[module]})")
        if self.left_out:
            write(f"out of time: left out {self.left_out.total()} tests, including {len(missed)} whole modules")
