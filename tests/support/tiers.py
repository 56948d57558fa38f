"""Pytest plugin that divides the suite into a quick and a slow tier.

A test is quick unless it is marked ``slow``. ``quick`` exempts a test of a slow module. With case ids, it keeps those
cases of a sweep in the quick tier and moves all others to the slow one.
"""

from collections import defaultdict

import pytest

SLOW_PARTS = 20


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("quick", "slow", "all"), default="all", help="tests to run (default: all)")
    parser.addoption(
        "--part",
        type=lambda text: int(text, 16) % SLOW_PARTS,
        metavar="HEX",
        help=f"run one of {SLOW_PARTS} parts of the tier's modules, chosen by a number or commit hash",
    )


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: an exhaustive sweep, a long run, or a test that needs an outside service")
    config.addinivalue_line("markers", "quick(*ids): keep this test, or only these cases of it, in the quick tier")


def _tier(item):
    if quick := item.get_closest_marker("quick"):
        return "quick" if not quick.args or item.callspec.id in quick.args else "slow"
    return "slow" if item.get_closest_marker("slow") else "quick"


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector, name):
    """Reject unknown case ids, so that renaming a case cannot silently remove a sweep from the quick tier."""
    items = yield
    if isinstance(items, list) and items and (quick := items[0].get_closest_marker("quick")):
        known = [item.callspec.id for item in items if hasattr(item, "callspec")]
        if unknown := sorted(set(quick.args) - set(known)):
            raise collector.CollectError(f"{name} has no case {unknown}; its cases are {known}")
    return items


def pytest_collection_modifyitems(config, items):
    tier, part = config.getoption("tier"), config.getoption("part")
    by_module = defaultdict(list)  # modules stay whole, because their tests share running federations
    for item in items:
        if tier in ("all", _tier(item)):
            by_module[item.path].append(item)
    modules = sorted(by_module) if part is None else sorted(by_module)[part::SLOW_PARTS]
    selected = {item for module in modules for item in by_module[module]}
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]
