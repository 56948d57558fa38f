"""Names and digests that are stored, signed or monitored keep their released values."""

import runpy
from pathlib import Path

import pytest
from release import LATEST

# The names that only the retired modes, the secret splits and the launcher before torchrun used.
REMOVED = {
    "event": (
        "agent_failed machines_lost split_by_position split_by_secret split_by_shuffle split_overridden sums_delivered"
    ),
    "key-label": "blinds deal file/own file/vector seal/{} server/products server/sums",
    "label": (
        "fl-sa/v1/J fl-sa/v1/deals fl-sa/v1/group fl-sa/v1/groups fl-sa/v1/proofs fl-sa/v1/select "
        "fl-sa/v1/selected-groups foedus/splits"
    ),
    "metric": "foedus_replaced_splits{} foedus_separate_evaluation{} foedus_split_secret{}",
}


@pytest.fixture(scope="module")
def current():
    return runpy.run_path(str(Path(__file__).with_name("describe_constants.py")))["describe_constants"]()


@pytest.mark.parametrize("kind", ["digest", "error", "event", "key-label", "label", "ledger", "metric"])
def test_released_constants_are_unchanged(current, kind):
    constants = LATEST.read_snapshot("constants")
    released = {item: value for item, value in constants.items() if item.startswith(f"{kind} ")}
    assert released
    changed = {item for item, value in released.items() if current.get(item) != value}
    assert changed == {f"{kind} {name}" for name in REMOVED.get(kind, "").split()}
