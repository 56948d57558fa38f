"""The ``--json`` output of every command keeps its released keys and value types."""

import json
from pathlib import Path

import pytest
from release import CURRENT, LATEST
from services import find_program

# The ends of the keys that were removed since the release. The changelog lists them.
REMOVED = ()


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
