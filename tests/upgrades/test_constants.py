"""Names and digests that are stored, signed or monitored keep their released values."""

import runpy
from pathlib import Path

import pytest
from release import LATEST

# The names of each kind that were removed since the release. The changelog lists those that users saw.
REMOVED = {}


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
