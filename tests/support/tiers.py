"""Pytest plugin that divides the suite into a quick and a slow tier.

A test is quick unless it is marked ``slow``. ``sample`` exempts a test of a slow module. With case ids, it keeps those
cases of a sweep in the quick tier and moves all others to the slow one.
"""

import pytest


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("quick", "slow", "all"), default="all", help="tests to run (default: all)")


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: an exhaustive sweep, a long run, or a test that needs an outside service")
    config.addinivalue_line("markers", "sample(*ids): keep this test, or only these cases of it, in the quick tier")


def _tier(item):
    if quick := item.get_closest_marker("sample"):
        return "quick" if not quick.args or item.callspec.id in quick.args else "slow"
    return "slow" if item.get_closest_marker("slow") else "quick"


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector, name):
    """Reject unknown case ids, so that renaming a case cannot silently remove a sweep from the quick tier."""
    items = yield
    if isinstance(items, list) and items and (quick := items[0].get_closest_marker("sample")):
        known = [item.callspec.id for item in items if hasattr(item, "callspec")]
        if unknown := sorted(set(quick.args) - set(known)):
            raise collector.CollectError(f"{name} has no case {unknown}; its cases are {known}")
    return items


def pytest_collection_modifyitems(config, items):
    tier = config.getoption("tier")
    config.hook.pytest_deselected(items=[item for item in items if tier not in ("all", _tier(item))])
    items[:] = [item for item in items if tier in ("all", _tier(item))]
