"""Pytest plugin that divides the suite into a quick, a middle and a slow tier.

A test is slow if it is marked ``slow``. ``sample`` exempts a test of a slow module. With case ids, it exempts those
cases of a sweep and makes all others slow. Of the remaining tests, those that are marked ``middle`` or listed in
``NOT_QUICK`` (see ``costs.py``) form the middle tier, and the rest are quick. ``quick`` overrides all of this, for a
test or for the named cases.
"""

import os
from pathlib import Path

import pytest

NOT_QUICK = Path("tests/costs/not_quick.txt")  # test functions, and whole modules
TIERS = ("quick", "middle", "slow")

LISTED = pytest.StashKey[set]()


def pytest_addoption(parser):
    parser.addoption("--tier", action="append", choices=TIERS, help="run only this tier; may be repeated")


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: an exhaustive sweep or a long run")
    config.addinivalue_line("markers", "sample(*ids): keep this test, or only these cases of it, out of the slow tier")
    config.addinivalue_line("markers", "quick(*ids): run this test, or these cases, in the quick tier despite the cost")
    config.addinivalue_line("markers", "middle: keep out of the quick tier, as when make test lacks its library")
    config.stash[LISTED] = set(read_table(config.rootpath / NOT_QUICK))


def read_table(path):
    """Return the lines of a file in ``tests/costs``, without its comments."""
    if not path.exists():
        return []
    return [line for line in path.read_text().splitlines() if line and not line.startswith("#")]


def is_marked(item, name):
    marker = item.get_closest_marker(name)
    if marker is None:
        return False
    return not marker.args or item.callspec.id in marker.args


def name_module(item):
    return item.nodeid.partition("::")[0]


def name_function(item):
    return item.nodeid.partition("[")[0]


def find_tier(item, listed=()):
    if is_marked(item, "quick"):
        return "quick"
    if item.get_closest_marker("sample"):
        if not is_marked(item, "sample"):
            return "slow"
    elif item.get_closest_marker("slow"):
        return "slow"
    if item.get_closest_marker("middle") or name_module(item) in listed or name_function(item) in listed:
        return "middle"
    return "quick"


def keep_only(config, items, kept):
    kept = set(kept)
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]


def pytest_ignore_collect(collection_path, config):
    """Do not import a module without quick tests for the quick tier. Its libraries may not be installed."""
    if config.getoption("tier") != ["quick"]:
        return None
    if os.path.relpath(collection_path, config.rootpath) not in config.stash[LISTED]:
        return None
    return "mark.quick" not in collection_path.read_text() or None  # False would override --ignore


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector, name):
    """Reject unknown case ids, so that renaming a case cannot silently move it to a slower tier."""
    items = yield
    if not items or not isinstance(items, list):
        return items
    named = {case for marker in items[0].iter_markers() if marker.name in ("sample", "quick") for case in marker.args}
    known = [item.callspec.id for item in items if hasattr(item, "callspec")]
    unknown = sorted(named - set(known))
    if unknown:
        raise collector.CollectError(f"{name} has no case {unknown}; its cases are {known}")
    return items


def pytest_collection_modifyitems(config, items):
    tiers = config.getoption("tier") or TIERS
    keep_only(config, items, [item for item in items if find_tier(item, config.stash[LISTED]) in tiers])
