"""Reads the cost of each test module, and divides the modules into numbered shards of about equal cost."""

import math
import re
from pathlib import Path

from tiers import read_table

MODULE_COSTS = Path("tests/costs/modules.tsv")
# CPU seconds of a module's middle tier, of its slow tier with a sample of each sweep, and of its whole slow tier.
COLUMNS = ("middle", "sampled", "slow")
BUSY_CORES = 1.7  # of two; the tests also wait for timeouts and disks
SHARD_MINUTES = 12
UNMEASURED_SECONDS = {"middle": 5, "sampled": 60, "slow": 60}

_MARKERS = {"middle": r"mark\.middle"} | dict.fromkeys(("sampled", "slow"), r"mark\.slow|mark\.sample\(")


def to_cpu_seconds(minutes):
    """Return the CPU time of the tests that two cores run in so many minutes."""
    return 60 * minutes * BUSY_CORES


def read_costs(root, column="slow"):
    """Return one column of the costs for every module, in order of path, without importing any."""
    rows = [row.split("\t") for row in read_table(root / MODULE_COSTS)]
    listed, costs = {row[0]: int(row[1 + COLUMNS.index(column)]) for row in rows}, {}
    for path in sorted((root / "tests").rglob("test_*.py")):
        module = str(path.relative_to(root))
        if listed.get(module):
            costs[module] = listed[module]
        elif re.search(_MARKERS[column], path.read_text()):
            costs[module] = UNMEASURED_SECONDS[column]
        else:
            costs[module] = 0  # it still belongs to a shard, because it may import a marked case
    return costs


def divide(costs):
    """Return the modules of each shard. Neighbours stay together, because they share imports and services."""
    fewest = math.ceil((sum(costs.values()) + 1) / to_cpu_seconds(SHARD_MINUTES))
    for count in range(fewest, fewest + 4):  # a long module at a boundary can overfill its shard
        shards = divide_into(costs, count)
        if all(sum(map(costs.get, shard)) < to_cpu_seconds(1.5 * SHARD_MINUTES) for shard in shards):
            return shards
    return divide_into(costs, fewest)


def divide_into(costs, count):
    total = sum(costs.values()) + 1
    shards = [[] for _ in range(count)]
    spent = 0
    for module, seconds in costs.items():
        shards[int(len(shards) * (spent + seconds / 2) / total)].append(module)
        spent += seconds
    return [shard for shard in shards if shard]
