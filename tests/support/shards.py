"""Divides the modules with slow tests into numbered shards of about equal cost."""

import math
import re
from pathlib import Path

from tiers import read_table

SLOW = Path("tests/costs/slow.tsv")
BUSY_CORES = 1.7  # of two; the tests also wait for timeouts and disks
SHARD_MINUTES = 12
UNMEASURED_SECONDS = 60

_MAKES_TESTS_SLOW = re.compile(r"mark\.slow|mark\.sample\(")


def to_cpu_seconds(minutes):
    """Return the CPU time of the tests that two cores run in so many minutes."""
    return 60 * minutes * BUSY_CORES


def read_costs(root):
    """Return the CPU seconds of the slow tests of every module, in order of path, without importing any."""
    listed, costs = dict(row.split("\t")[:2] for row in read_table(root / SLOW)), {}
    for path in sorted((root / "tests").rglob("test_*.py")):
        module = str(path.relative_to(root))
        if module in listed:
            costs[module] = int(listed[module])
        elif _MAKES_TESTS_SLOW.search(path.read_text()):
            costs[module] = UNMEASURED_SECONDS
        else:
            costs[module] = 0  # it still belongs to a shard, because it may import a marked case
    return costs


def divide(costs):
    """Return the modules of each shard. Neighbours stay together, because they share imports and services."""
    fewest = math.ceil((sum(costs.values()) + 1) / to_cpu_seconds(SHARD_MINUTES))
    for count in range(fewest, fewest + 4):  # a long module at a boundary can overfill its shard
        shards = _divide_into(costs, count)
        if all(sum(map(costs.get, shard)) < to_cpu_seconds(1.5 * SHARD_MINUTES) for shard in shards):
            return shards
    return _divide_into(costs, fewest)


def _divide_into(costs, count):
    total = sum(costs.values()) + 1
    shards = [[] for _ in range(count)]
    spent = 0
    for module, seconds in costs.items():
        shards[int(len(shards) * (spent + seconds / 2) / total)].append(module)
        spent += seconds
    return [shard for shard in shards if shard]
