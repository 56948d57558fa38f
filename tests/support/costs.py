"""Pytest plugin behind ``make test-costs``, which rewrites ``tests/costs`` from the recorded results.

A test or module without a passing record keeps its entry, so partial runs are enough.
"""

import math
import re
import statistics
from collections import Counter, defaultdict

from results import read_results
from sampling import CASES, is_sampled
from shards import COLUMNS, MODULE_COSTS, read_costs
from tiers import LISTED, NOT_QUICK, find_tier, is_marked, name_function, name_module

# A function is quick if its cases take no more CPU time than this, on average and in total.
CASE_SECONDS, FUNCTION_SECONDS = 0.05, 0.5
WAITING_SECONDS = 0.5  # the same limit for the average case's elapsed time
SERVICES = {"postgres", "seaweedfs"}  # fixtures
# ``make test`` does not install these, so a module that imports one has no quick test.
OTHER_LIBRARIES = re.compile(
    r'^\s*(?:from |import |.*importorskip\(")(?:bitsandbytes|datasets|expecttest|grimp|huggingface\w*|'
    r"lifelines|lightning|mlflow|monai|nbclient|nbformat|nibabel|obstore|onnx\w*|openpyxl|peft|PIL|playwright|"
    r"pypdf|ray|selenium|statsmodels|tensorboard|timm|tokenizers|torchmetrics|"
    r"torchvision|transformers|trl|xgboost|flwr)\b",
    re.MULTILINE,
)


def measure(items, records):
    """Return the CPU seconds of each test that has passed. A module's tests divide the cost of shared fixtures."""
    found = {item: records[item.nodeid] for item in items if item.nodeid in records}
    passed = {item: record for item, record in found.items() if record["outcome"] == "passed"}
    fixture_seconds, users = Counter(), Counter()
    for item, record in passed.items():
        for fixture, seconds in record["fixtures"].items():
            fixture_seconds[item.path, fixture] += seconds
            users[item.path, fixture] += 1
    costs = {}
    for item, record in passed.items():
        shares = [fixture_seconds[item.path, fixture] / users[item.path, fixture] for fixture in record["fixtures"]]
        costs[item] = record["cpu_seconds"] + sum(shares)
    return costs


def _group(items, name):
    groups = defaultdict(list)
    for item in items:
        groups[name(item)].append(item)
    return dict(sorted(groups.items()))


def _is_costly(cases, costs, records):
    if any(SERVICES.intersection(records[case.nodeid]["fixtures"]) for case in cases):
        return True
    if sum(records[case.nodeid]["seconds"] for case in cases) > WAITING_SECONDS * len(cases):
        return True
    return sum(costs[case] for case in cases) > min(FUNCTION_SECONDS, CASE_SECONDS * len(cases))


def list_not_quick(items, records, previous):
    """Yield each module without a quick test, and the expensive functions of the other modules."""
    costs = measure(items, records)
    for module, tests in _group(items, name_module).items():
        unmarked = [test for test in tests if find_tier(test) == "quick" and not is_marked(test, "quick")]
        functions, costly = _group(unmarked, name_function), []
        for function, cases in functions.items():
            measured = [case for case in cases if case in costs]
            if _is_costly(measured, costs, records) if measured else {function, module} & previous:
                costly.append(function)
        if len(costly) == len(functions) or OTHER_LIBRARIES.search(tests[0].path.read_text()):
            yield module
        else:
            yield from costly


def _estimate(tests, records, previous):
    """Return the cost of each of a module's tests in one tier, and whether a whole function is unmeasured.

    A case costs the mean of its function. Unmeasured functions divide what is left of the previous total.
    """
    measured, costs = measure(tests, records), {}
    for cases in _group(tests, name_function).values():
        if known := [measured[case] for case in cases if case in measured]:
            costs |= dict.fromkeys(cases, statistics.fmean(known))
    unknown = [test for test in tests if test not in costs]
    rest = max(previous - sum(costs.values()), CASE_SECONDS * len(unknown))
    return costs | {test: rest / len(unknown) for test in unknown}, bool(unknown)


def list_module_costs(items, records, listed, previous):
    for module, tests in _group(items, name_module).items():
        tiers, totals, is_guess = _group(tests, lambda test: find_tier(test, listed)), Counter(), False
        for tier in tiers.keys() - {"quick"}:
            costs, has_unknown = _estimate(tiers[tier], records, previous[tier].get(module, 0))
            totals[tier], is_guess = sum(costs.values()), is_guess or has_unknown
            if tier == "slow":
                for cases in _group(costs, name_function).values():
                    share = min(1, CASES / len(cases)) if is_sampled(cases[0]) else 1
                    totals["sampled"] += share * sum(map(costs.get, cases))
        if totals:
            seconds = [max(1, math.ceil(round(totals[column], 3))) if column in totals else 0 for column in COLUMNS]
            yield "\t".join([module, *map(str, seconds), *["estimated"] * is_guess])


def _write_table(path, title, lines):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join([f"# {title} Written by make test-costs.", *lines, ""]))


def pytest_collection_finish(session):
    if session.testsfailed:  # a module that cannot be imported would lose its entries
        return
    root, items = session.config.rootpath, session.items
    records, previous = read_results(root), {tier: read_costs(root, tier) for tier in ("middle", "slow")}
    listed = list(list_not_quick(items, records, session.config.stash[LISTED]))
    skipped = previous["slow"].keys() - set(map(name_module, items))  # on import, for lack of a library
    listed = sorted([*listed, *skipped])
    _write_table(root / NOT_QUICK, "Modules and functions outside the quick tier.", listed)
    rows = list_module_costs(items, records, set(listed), previous)
    _write_table(root / MODULE_COSTS, f"CPU seconds of each module: {', '.join(COLUMNS)}.", rows)
