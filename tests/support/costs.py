"""Pytest plugin behind ``make test-costs``, which rewrites ``tests/costs`` from the recorded results.

A test or module without a passing record keeps its entry, so partial runs are enough.
"""

import math
import statistics
from collections import Counter, defaultdict

from mutations import MUTATIONS
from results import read_results
from shards import SLOW, UNMEASURED_SECONDS
from tiers import MIDDLE, find_tier, is_marked, read_table

# A function is quick if its cases take no more CPU time than this, on average and in total.
CASE_SECONDS, FUNCTION_SECONDS = 0.2, 1.0
WAITING_SECONDS = 2.0  # the same limit for the average case's elapsed time
IMPORT_SECONDS, MIN_NEARBY = 15, 10  # for estimates
SERVICES = {"postgres", "seaweedfs"}  # fixtures
GUARDS = {mutation.test for mutation in MUTATIONS.values()}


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


def _group(items, separator):
    groups = defaultdict(list)
    for item in items:
        groups[item.nodeid.partition(separator)[0]].append(item)
    return sorted(groups.items())


def _is_middle(cases, costs, records):
    if any(SERVICES.intersection(records[case.nodeid]["fixtures"]) for case in cases):
        return True
    if cases[0].originalname in GUARDS:
        return False
    if sum(records[case.nodeid]["seconds"] for case in cases) > WAITING_SECONDS * len(cases):
        return True
    return sum(costs[case] for case in cases) > min(FUNCTION_SECONDS, CASE_SECONDS * len(cases))


def list_middle(items, records, previous):
    costs = measure(items, records)
    for function, cases in _group(items, "["):
        measured = [case for case in cases if case in costs]
        if not measured:
            if function in previous:
                yield function
        elif _is_middle(measured, costs, records):
            yield function


def _estimate(tests, costs, samples):
    """Estimate from other cases of the same function, or else from the nearest folder with enough slow tests."""
    for folder in tests[0].path.parents:
        nearby = [seconds for item, seconds in costs.items() if folder in item.path.parents]
        if len(nearby) >= MIN_NEARBY:
            break
    else:
        return UNMEASURED_SECONDS
    total = IMPORT_SECONDS
    for test in tests:
        total += costs.get(test, statistics.fmean(samples.get(test.nodeid.partition("[")[0], nearby)))
    return total


def list_slow(items, records, previous):
    """Yield a row for each module. It is marked as estimated until all of its tests have run without a failure."""
    everything = measure(items, records)
    samples = {function: [everything[case] for case in cases] for function, cases in _group(everything, "[")}
    slow = [item for item in items if find_tier(item) == "slow"]
    costs = measure(slow, records)
    for module, tests in _group(slow, "::"):
        measured = [costs[test] for test in tests if test in costs]
        outcomes = {records.get(test.nodeid, {}).get("outcome") for test in tests}
        if measured and outcomes <= {"passed", "skipped"}:
            yield f"{module}\t{max(1, math.ceil(sum(measured)))}"
        elif module in previous:
            yield previous[module]
        else:
            yield f"{module}\t{math.ceil(_estimate(tests, costs, samples))}\testimated"


def _write_table(path, title, lines):
    path.write_text("\n".join([f"# {title} Written by make test-costs.", *lines, ""]))


def pytest_collection_finish(session):
    if session.testsfailed:  # a module that cannot be imported would lose its entries
        return
    root = session.config.rootpath
    records = read_results(root)
    others = [item for item in session.items if find_tier(item) != "slow" and not is_marked(item, "quick")]
    _write_table(root / MIDDLE, "The middle tier.", list_middle(others, records, set(read_table(root / MIDDLE))))
    rows = {row.partition("\t")[0]: row for row in read_table(root / SLOW)}
    _write_table(root / SLOW, "CPU seconds of each module's slow tests.", list_slow(session.items, records, rows))
