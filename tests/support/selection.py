"""Pytest plugin that selects modules of the slow tier: one shard, those related to a change, or both.

The selection is made before anything runs, so it does not depend on the machine's speed. Modules stay whole and in
their own order, because their tests share running federations.
"""

import pytest
from changes import GitError, changes_since, count_commits, recent_changes, score_modules
from shards import divide, read_costs, to_cpu_seconds

RECENT, NEXT = "recent", "next"
COMMITS_PER_SHARD = 8  # more than one, so that the commit which fixes a shard's failure usually gets the same shard

MODULES = pytest.StashKey[list | None]()
SUMMARY = pytest.StashKey[list]()


def pytest_addoption(parser):
    parser.addoption("--shard", metavar="NUMBER", help=f"run one shard; '{NEXT}' rotates with the number of commits")
    parser.addoption(
        "--changed",
        metavar="BASE",
        help=f"run the modules related to the changes since a commit; '{RECENT}' uses the last commits",
    )
    parser.addoption("--minutes", type=float, default=10, help="time on two cores for --changed (default: 10)")


def pytest_configure(config):
    config.stash[MODULES], config.stash[SUMMARY] = None, []
    if hasattr(config, "workerinput"):  # xdist requires all workers to select the same tests
        config.stash[MODULES] = config.workerinput["modules"]
    elif config.getoption("shard") or config.getoption("changed"):
        config.option.loadscopereorder = False
        costs = read_costs(config.rootpath)
        shard = _select_shard(config, costs)
        others = {module: seconds for module, seconds in costs.items() if seconds and module not in shard}
        # The longest modules start first, so that the workers finish together.
        config.stash[MODULES] = sorted(shard + _select_related(config, others), key=lambda module: -costs[module])


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["modules"] = node.config.stash[MODULES]


def _select_shard(config, costs):
    number = config.getoption("shard")
    if not number:
        return []
    shards = {str(index + 1): shard for index, shard in enumerate(divide(costs))}
    if number == NEXT:
        number = str(count_commits(config.rootpath) // COMMITS_PER_SHARD % len(shards) + 1)
    if number not in shards:
        raise pytest.UsageError(f"there is no shard {number!r}: choose 1 to {len(shards)}, or {NEXT!r}")
    config.stash[SUMMARY].append(f"shard {number} of {len(shards)}: {shards[number][0]} to {shards[number][-1]}")
    return shards[number]


def _select_related(config, costs):
    base, root = config.getoption("changed"), config.rootpath
    if not base:
        return []
    try:
        changes = recent_changes(root) if base == RECENT else changes_since(root, base)
    except GitError as error:
        raise pytest.UsageError(
            f"cannot find the changes since {base!r}: {error}. Name a commit that this clone has, or {RECENT!r}."
        ) from None
    scores = score_modules(root, list(costs), changes)
    remaining, selected, left_out = to_cpu_seconds(config.getoption("minutes")), [], []
    for module, _ in scores.most_common():
        if costs[module] <= remaining:
            remaining -= costs[module]
            selected.append(module)
        else:
            left_out.append(module)
    config.stash[SUMMARY] += [f"related: {module}" for module in selected]
    if left_out:
        config.stash[SUMMARY].append(f"{len(left_out)} more need more minutes, closest first: {' '.join(left_out[:5])}")
    return selected


def pytest_ignore_collect(collection_path, config):
    modules = config.stash[MODULES]
    if modules is None or not collection_path.match("test_*.py"):
        return None
    return str(collection_path.relative_to(config.rootpath)) not in modules or None  # False would override --ignore


def pytest_collection_modifyitems(config, items):
    if config.stash[MODULES]:
        ranks = {config.rootpath / module: rank for rank, module in enumerate(config.stash[MODULES])}
        items.sort(key=lambda item: ranks.get(item.path, -1))  # a file on the command line is always collected


def pytest_sessionfinish(session):
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.getoption("changed"):
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter, config):
    for line in config.stash[SUMMARY]:
        terminalreporter.write_line(line)
