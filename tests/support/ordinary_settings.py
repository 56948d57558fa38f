"""Settings that users commonly put in a plan, for sweeps over their combinations."""

import copy
import itertools

from plain_runs import plain_keys

NUM_SITES = 9
KEYS = {"name": "sweep", "task": "sweep", "rounds": 1, "training": {"steps": 1}}
BASE = plain_keys(KEYS)

SETTINGS = {
    "auto": {"protection": "auto"},
    "median": {"aggregator": {"name": "median"}},
    "trimmed-mean": {"aggregator": {"name": "trimmed-mean", "f": 1}},
    "multi-krum": {"aggregator": {"name": "multi-krum", "f": 1}},
    "clip-norm": {"aggregator": {"clip_norm": 1.0}},
    "local-buffers": {"aggregator": {"buffers": "local"}},
    "dp-sgd": {"privacy": {"unit": "example", "noise_multiplier": 1.0}},
    "central-dp": {"privacy": {"unit": "site", "noise_multiplier": 1.0}},
    "distributed-dp": {"protection": "auto", "secure": {"noise": "skellam", "noise_multiplier": 1.0, "clip_norm": 1.0}},
    "asynchronous": {"coordinator": "asynchronous", "buffer": {"size": 5}},
    "gossip": {"coordinator": "gossip", "gossip": {"topology": "ring"}},
    "sampling": {"cohort": {"count": 6}},
    "late": {"cohort": {"late": "keep", "quorum": 5}},
    "fedprox": {"training": {"proximal_mu": 0.1}},
    "scaffold": {"algorithm": {"name": "scaffold"}},
    "ditto": {"algorithm": {"name": "ditto"}},
    "fedadam": {"server_optimizer": {"name": "fedadam"}},
    "int8": {"compression": {"name": "int8"}},
    "random-k": {"compression": {"name": "random-k"}},
    "masked-metrics": {"evaluation": {"protection": "masks"}},
    "private-metrics": {"evaluation": {"privacy": {"bounds": {"loss": [0.0, 10.0]}, "noise_multiplier": 1.0}}},
    "split": {"split": {"cut": "1"}},
}


def combine(*names):
    """Return the values of a plain plan with these settings, or None if two of them give one key different values."""
    values, given = copy.deepcopy(KEYS), {}
    for name in names:
        for table, content in copy.deepcopy(SETTINGS[name]).items():
            for key, value in content.items() if isinstance(content, dict) else [(None, content)]:
                if given.setdefault((table, key), value) != value:
                    return None
                if key is None:
                    values[table] = value
                else:
                    values.setdefault(table, {})[key] = value
    return copy.deepcopy(plain_keys(values))


def list_plans(size=2):
    """Return the plans of up to ``size`` settings, by names such as "auto+median"."""
    groups = (group for n in range(1, size + 1) for group in itertools.combinations(SETTINGS, n))
    return {"+".join(group): values for group in groups if (values := combine(*group)) is not None}
