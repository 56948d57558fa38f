"""Pytest plugin that cuts the suite's overhead: garbage collection, plugin scans, fsync and idle workers."""

import fcntl
import gc
import importlib.metadata
import os
import shutil
import sys
import tempfile
from collections import Counter
from functools import cache
from pathlib import Path

import foedus.algorithms.compression.registry
import foedus.algorithms.registry
import pytest

YOUNG_OBJECTS = 10_000  # net allocations between garbage collections, as in a server
MEMORY_FOLDER = Path("/dev/shm")
MEMORY_BYTES = 4 << 30
# Modules of these folders start processes or federations. They run first, so that short ones fill the end of the run.
LONG_FOLDERS = ("faults", "examples", "templates", "docs", "deploy", "upgrades", "end_to_end", "simulations")

USES_MEMORY = pytest.StashKey[bool]()


def _has_memory_folder():
    if not os.access(MEMORY_FOLDER, os.W_OK):
        return False
    status = os.statvfs(MEMORY_FOLDER)
    return status.f_bavail * status.f_frsize >= MEMORY_BYTES and not status.f_flag & os.ST_NOEXEC


def _cache_entry_points(config):
    """Scan the installed packages once per ``sys.path``. Every site scans them for plugins when it connects."""
    scan = importlib.metadata.entry_points
    scan_once = cache(lambda _path, group: scan(group=group))

    def entry_points(**selection):
        return scan_once(tuple(sys.path), selection["group"]) if selection.keys() == {"group"} else scan(**selection)

    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    for module in (foedus.algorithms.registry, foedus.algorithms.compression.registry):
        patch.setattr(module, "entry_points", entry_points)


def _runs_slow_tests(config):
    return "slow" in (config.getoption("tier") or ["slow"])


def pytest_configure(config):
    """Keep the faster tiers' ``tmp_path`` in memory, where fsync returns at once. Files survive a kill there too."""
    _cache_entry_points(config)
    vars(fcntl).pop("F_FULLFSYNC", None)  # on macOS, use os.fsync, which is faster and which tests observe
    if _runs_slow_tests(config):
        return
    config.option.loadscopereorder = False
    if not config.option.basetemp and "PYTEST_DEBUG_TEMPROOT" not in os.environ and _has_memory_folder():
        os.environ["PYTEST_DEBUG_TEMPROOT"] = str(MEMORY_FOLDER)
        config.stash[USES_MEMORY] = True


@pytest.fixture
def disk_path():
    """A temporary folder that is not moved to memory, for tests that depend on the file system."""
    with tempfile.TemporaryDirectory(prefix="foedus-test-") as folder:
        yield Path(folder)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exempt the imported modules from garbage collection. With PyTorch loaded, a full pass takes a second."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS)
        gc.enable()


def pytest_collection_modifyitems(config, items):
    if not _runs_slow_tests(config):
        sizes = Counter(item.path for item in items)
        ranks = {f"tests/{folder}": rank for rank, folder in enumerate(LONG_FOLDERS)}

        def order(item):
            return ranks.get("/".join(item.nodeid.split("/")[:2]), len(ranks)), -sizes[item.path], item.path

        items.sort(key=order)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session, exitstatus):
    if exitstatus == pytest.ExitCode.OK and session.config.stash.get(USES_MEMORY, False):
        shutil.rmtree(session.config._tmp_path_factory.getbasetemp(), ignore_errors=True)
