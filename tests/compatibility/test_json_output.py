"""The ``--json`` output of every command keeps its released keys and value types."""

import json
from pathlib import Path

import pytest
from release import CURRENT, V0_1


def test_snapshot_covers_every_command_with_json_flag():
    commands = {item.removesuffix(" --json") for item in V0_1.read_snapshot("cli") if item.endswith(" --json")}
    assert {item.partition(" $")[0] for item in V0_1.read_snapshot("json")} == commands | {"error"}


@pytest.mark.slow
def test_released_keys_are_still_printed(tmp_path):
    current = json.loads(CURRENT.python(Path(__file__).with_name("describe_json.py"), cwd=tmp_path))
    broken = [
        f"{key}: was {types or 'null'}, is {current.get(key, 'missing') or 'null'}"
        for key, types in V0_1.read_snapshot("json").items()
        if key not in current or not set(types.split()) <= set(current[key].split())
    ]
    assert not broken, "\n".join(broken)
