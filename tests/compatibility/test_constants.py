"""Names and digests that are stored, signed or monitored keep their released values."""

import json
import runpy
from pathlib import Path

import pytest
from foedus.client_sdk.policy import Policy
from release import each_release
from release_federation import invoke


@pytest.fixture(scope="module")
def current():
    return runpy.run_path(str(Path(__file__).with_name("describe_constants.py")))["describe_constants"]()


@each_release
@pytest.mark.parametrize("kind", ["digest", "error", "event", "key-label", "label", "ledger", "metric"])
def test_released_constants_are_unchanged(current, kind, release):
    constants = release.read_snapshot("constants")
    released = {item: value for item, value in constants.items() if item.startswith(f"{kind} ")}
    assert released
    assert {item: current.get(item) for item in released} == released


@each_release
def test_released_pins_allow_the_bundled_tasks(release):
    for task, pin in release.read_snapshot("tasks").items():
        digest = json.loads(invoke("task", "digest", task, "--json"))["data"]["code_sha256"]
        assert Policy(tasks={"bundled": {"code_sha256": pin}}).tasks["bundled"].allows(digest), task
