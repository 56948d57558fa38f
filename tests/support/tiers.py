"""Pytest plugin that divides the suite into a quick, a middle and a slow tier.

A test is slow if it is marked ``slow``. ``sample`` exempts a test of a slow module. With case ids, it exempts those
cases of a sweep and makes all others slow. Of the remaining tests, ``MIDDLE`` lists the expensive ones (see
``costs.py``), and the rest are quick. ``quick`` overrides all of this, for a test or for the named cases.
"""

from pathlib import Path

import pytest

MIDDLE = Path("tests/costs/middle.txt")
TIERS = ("quick", "middle", "slow")


def pytest_addoption(parser):
    parser.addoption("--tier", action="append", choices=TIERS, help="run only this tier; may be repeated")


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: an exhaustive sweep or a long run")
    config.addinivalue_line("markers", "sample(*ids): keep this test, or only these cases of it, out of the slow tier")
    config.addinivalue_line("markers", "quick(*ids): run this test, or these cases, in the quick tier despite the cost")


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


def find_tier(item, middle=()):
    if is_marked(item, "quick"):
        return "quick"
    if item.get_closest_marker("sample"):
        if not is_marked(item, "sample"):
            return "slow"
    elif item.get_closest_marker("slow"):
        return "slow"
    if item.nodeid.partition("[")[0] in middle:
        return "middle"
    return "quick"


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
    middle = set(read_table(config.rootpath / MIDDLE))
    selected = {item for item in items if find_tier(item, middle) in tiers}
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]
