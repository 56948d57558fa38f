"""The ``--json`` output of every command keeps its released keys and value types."""

import json
from pathlib import Path

import pytest
from release import CURRENT, LATEST
from release_state import RETIRED_PLAN_KEYS
from services import find_program

ESTIMATES = (
    *("memory_bytes", "state_bytes", "verdict", "virtual"),
    *(f"{part}_seconds" for part in ("bubble", "compute", "dp", "pp", "tp", "update")),
)
# The ends of the keys that were removed since the release. The changelog lists them.
REMOVED = (
    *(f".{table}.{key}" for table, keys in RETIRED_PLAN_KEYS.items() for key in keys.split()),
    ".retry_seconds",
    "ledger verify $.data.splits",
    *(f"site plan $.data.{key}" for key in ("accumulated", "alone_bytes", "device_bytes", "guide", "half_speedup")),
    *(f"site plan $.data.{row}.{key}" for row in ("chosen", "considered[]") for key in ESTIMATES),
    "site studies $.data[].fallback",
    "site studies show $.data.fallback",
    *(
        f".hello.{key}"
        for key in ("level", "committee_version", "describes_tasks", "reads_round_files", "secagg_version")
    ),
)


@pytest.mark.slow
@pytest.mark.timeout(800)
def test_released_keys_are_still_printed(tmp_path):
    find_program("initdb")  # for `server migrate`
    find_program("swtpm")  # for `site attestation`
    find_program("tpm2_quote")
    current = json.loads(CURRENT.python(Path(__file__).with_name("describe_json.py"), cwd=tmp_path))
    broken = [
        f"{key}: was {types or 'null'}, is {current.get(key, 'missing') or 'null'}"
        for key, types in LATEST.read_snapshot("json").items()
        if (key not in current or not set(types.split()) <= set(current[key].split())) and not key.endswith(REMOVED)
    ]
    assert not broken, "\n".join(broken)
