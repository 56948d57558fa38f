"""The ``--json`` output of every command keeps its released keys and value types."""

import json
from pathlib import Path

import pytest
from release import CURRENT, V0_1, V0_2, each_release
from services import find_program


@each_release
def test_snapshot_covers_every_command_with_json_flag(release):
    commands = {item.removesuffix(" --json") for item in release.read_snapshot("cli") if item.endswith(" --json")}
    assert {item.partition(" $")[0] for item in release.read_snapshot("json")} == commands | {"error"}


@pytest.mark.slow
@pytest.mark.timeout(800)
@each_release
def test_released_keys_are_still_printed(tmp_path, release):
    if release is not V0_1:
        find_program("initdb")  # for `server migrate`
    if release not in (V0_1, V0_2):
        find_program("swtpm")  # for `site attestation`
        find_program("tpm2_quote")
    current = json.loads(CURRENT.python(Path(__file__).with_name("describe_json.py"), release.name, cwd=tmp_path))
    broken = [
        f"{key}: was {types or 'null'}, is {current.get(key, 'missing') or 'null'}"
        for key, types in release.read_snapshot("json").items()
        if key not in current or not set(types.split()) <= set(current[key].split())
    ]
    assert not broken, "\n".join(broken)
