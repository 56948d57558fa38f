"""Pytest plugin whose option ``--sample`` keeps a few cases of each parametrized slow test."""

import hashlib
from collections import defaultdict

from mutations import GUARDS
from tiers import find_tier, keep_only, name_function, name_module

CASES = 2
# Stored state and privacy accounting: every case runs.
NEVER_SAMPLED = (
    "tests/upgrades/",
    "tests/client_sdk/cluster/state/",
    "tests/client_sdk/dpsgd/test_operator_sweep.py",
    "tests/client_sdk/dpsgd/test_sensitivity.py",
    "tests/client_sdk/policy/",
    "tests/client_sdk/storage/",
    "tests/end_to_end/objects/",
    "tests/end_to_end/site/test_site_state.py",
    "tests/end_to_end/test_restored_runs.py",
    "tests/models/",
    "tests/privacy/accounting/",
    "tests/privacy/committee/mpc/test_mpc_formats.py",
    "tests/privacy/mechanisms/",
    "tests/server/hosting/",
    "tests/server/storage/",
)


def pytest_addoption(parser):
    parser.addoption("--sample", metavar="SEED", help=f"run {CASES} cases of each slow sweep, chosen by this text")


def is_sampled(item):
    if item.nodeid.startswith(NEVER_SAMPLED):
        return False
    return find_tier(item) == "slow" and hasattr(item, "callspec") and item.originalname not in GUARDS


def draw_sample(items, seed):
    """Return the items to keep. Tests of a module with the same cases keep the same ones, and so share fixtures."""
    kept, sweeps = [], defaultdict(list)
    for item in items:
        (sweeps[name_function(item)] if is_sampled(item) else kept).append(item)
    for cases in sweeps.values():
        cases.sort(key=lambda item: hashlib.sha256(f"{seed} {name_module(item)} {item.callspec.id}".encode()).digest())
        kept += cases[:CASES]
    return kept


def pytest_collection_modifyitems(config, items):
    if (seed := config.getoption("sample")) is not None:
        keep_only(config, items, draw_sample(items, seed))
