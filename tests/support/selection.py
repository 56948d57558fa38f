"""Pytest plugin that selects modules of the middle or the slow tier: one shard, or as many as fit a given time.

Modules stay whole and in their own order, because their tests share running federations.
"""

import math
import re
import time

import pytest
from changes import GitError, changes_since, count_commits, recent_changes, score_modules
from mutations import GUARDS
from shards import divide, divide_into, read_costs, to_cpu_seconds
from tiers import keep_only, name_module

RECENT, NEXT = "recent", "next"
COMMITS_PER_TURN = 8  # more than one, so that the commit which fixes a failure usually gets the same modules
ROTATING_SHARE = 1 / 3  # of the time; related modules come next, and any that is left continues the rotation
OVERTIME = 1.25  # costs depend on the machine, so no further test starts after this multiple of the time
# With ``--guards``: the mutations still fit the code.
ALWAYS = ("tests/test_mutations.py",)

# Modules that run "whole", those of them that are "timed", and those that are only "guarded".
CHOICE = pytest.StashKey[dict]()
SUMMARY = pytest.StashKey[list]()
_TEST = re.compile(r"def (test_\w+)")


def pytest_addoption(parser):
    parser.addoption("--shard", metavar="NUMBER", help=f"run one shard; '{NEXT}' rotates with the number of commits")
    parser.addoption(
        "--changed",
        metavar="BASE",
        help=f"run modules related to the changes since a commit, and others in turn; '{RECENT}' uses the last commits",
    )
    parser.addoption("--minutes", type=float, default=10, help="time on two cores for --changed (default: 10)")
    parser.addoption("--guards", action="store_true", help="with --changed, add the tests that detect mutations")


def pytest_configure(config):
    config.stash[CHOICE], config.stash[SUMMARY] = {}, []
    if hasattr(config, "workerinput"):  # xdist requires all workers to select the same tests
        config.stash[CHOICE] = config.workerinput["choice"]
    elif config.getoption("shard") or config.getoption("changed"):
        config.option.loadscopereorder = False
        config.stash[CHOICE] = _choose(config)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["choice"] = node.config.stash[CHOICE]


def _choose(config):
    if config.getoption("tier") == ["middle"]:
        costs = read_costs(config.rootpath, "middle")
    else:
        costs = read_costs(config.rootpath, "slow" if config.getoption("sample", None) is None else "sampled")
    modules, guarded = _select_shard(config, costs), []
    if config.getoption("guards"):
        modules += [module for module in ALWAYS if module in costs and module not in modules]
        texts = {module: (config.rootpath / module).read_text() for module in costs}
        guarded = [module for module in costs if GUARDS.intersection(_TEST.findall(texts[module]))]
    timed = _fill_time(config, {module: cost for module, cost in costs.items() if cost and module not in modules})
    # The longest modules start first, so that the workers finish together.
    order = sorted(modules + timed, key=lambda module: -costs[module])
    return {"whole": order, "timed": timed, "guarded": [module for module in guarded if module not in order]}


def _count_turns(config):
    return count_commits(config.rootpath) // COMMITS_PER_TURN


def _select_shard(config, costs):
    number = config.getoption("shard")
    if not number:
        return []
    shards = {str(index + 1): shard for index, shard in enumerate(divide(costs))}
    if number == NEXT:
        number = str(_count_turns(config) % len(shards) + 1)
    if number not in shards:
        raise pytest.UsageError(f"there is no shard {number!r}: choose 1 to {len(shards)}, or {NEXT!r}")
    config.stash[SUMMARY].append(f"shard {number} of {len(shards)}: {shards[number][0]} to {shards[number][-1]}")
    return list(shards[number])


def _rank_related(config, modules):
    base, root = config.getoption("changed"), config.rootpath
    try:
        changes = recent_changes(root) if base == RECENT else changes_since(root, base)
    except GitError as error:
        raise pytest.UsageError(
            f"cannot find the changes since {base!r}: {error}. Name a commit that this clone has, or {RECENT!r}."
        ) from None
    return [module for module, _ in score_modules(root, modules, changes).most_common()]


def _fill_time(config, costs):
    """Return this turn's modules, the closest related ones, and those of the next turns, as far as they fit."""
    if not config.getoption("changed"):
        return []
    minutes, related = config.getoption("minutes"), _rank_related(config, list(costs))
    remaining = to_cpu_seconds(minutes)
    fitting = {module: cost for module, cost in costs.items() if cost <= 60 * minutes}  # a module uses one core
    if not fitting:
        return []
    turns = divide_into(fitting, math.ceil(sum(fitting.values()) / (ROTATING_SHARE * remaining)))
    now = _count_turns(config) % len(turns)
    later = [module for turn in turns[now + 1 :] + turns[:now] for module in turn]
    selected = []
    for module in dict.fromkeys(turns[now] + related + later):
        if module in fitting and costs[module] <= remaining:
            remaining -= costs[module]
            selected.append(module)
    left_out = [module for module in related if module not in selected]
    config.stash[SUMMARY].append(f"turn {now + 1} of {len(turns)}: {turns[now][0]} to {turns[now][-1]}")
    config.stash[SUMMARY].append(f"{len(related) - len(left_out)} of {len(related)} related modules were selected")
    if left_out:
        config.stash[SUMMARY].append(f"the closest that need more minutes: {' '.join(left_out[:5])}")
    return selected


def pytest_ignore_collect(collection_path, config):
    choice = config.stash[CHOICE]
    if not choice or not collection_path.match("test_*.py"):
        return None
    module = str(collection_path.relative_to(config.rootpath))
    return module not in choice["whole"] + choice["guarded"] or None  # False would override --ignore


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    yield
    if choice := config.stash[CHOICE]:
        guarded = set(choice["guarded"])
        keep_only(config, items, [one for one in items if name_module(one) not in guarded or _is_guard(one)])
        ranks = {module: rank for rank, module in enumerate(choice["whole"] + choice["guarded"])}
        items.sort(key=lambda item: ranks.get(name_module(item), -1))  # a file on the command line is always collected


def _is_guard(item):
    return item.config.getoption("guards") and item.originalname in GUARDS


class Clock:
    """Skips the tests that were chosen by their cost, once they have taken too long in this process."""

    def __init__(self, modules, seconds):
        self.modules, self.remaining = set(modules), seconds

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        if name_module(item) not in self.modules or _is_guard(item):
            return (yield)
        if self.remaining <= 0:
            item.add_marker(pytest.mark.skip(reason="out of time: raise MINUTES, or run make test-costs"))
        started = time.monotonic()
        try:
            return (yield)
        finally:
            self.remaining -= time.monotonic() - started


def pytest_collection_finish(session):
    config = session.config
    if choice := config.stash[CHOICE]:
        config.pluginmanager.register(Clock(choice["timed"], OVERTIME * 60 * config.getoption("minutes")))


def pytest_sessionfinish(session):
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.getoption("changed"):
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter, config):
    for line in config.stash[SUMMARY]:
        terminalreporter.write_line(line)
