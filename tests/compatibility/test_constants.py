"""Names and digests that are stored, signed or monitored keep their released values."""

import json
import runpy
from pathlib import Path

import pytest
from foedus.client_sdk.policy import Policy
from release import read_snapshot
from release_federation import invoke


@pytest.fixture(scope="module")
def current():
    return runpy.run_path(str(Path(__file__).with_name("describe_constants.py")))["describe_constants"]()


@pytest.mark.parametrize("kind", ["digest", "error", "event", "key-label", "label", "ledger", "metric"])
def test_released_constants_are_unchanged(current, kind):
    released = {item: value for item, value in read_snapshot("constants").items() if item.startswith(f"{kind} ")}
    assert released
    assert {item: current.get(item) for item in released} == released


@pytest.mark.parametrize("task", read_snapshot("tasks"))
def test_released_pin_allows_bundled_task(task):
    digest = json.loads(invoke("task", "digest", task, "--json"))["data"]["code_sha256"]
    policy = Policy(tasks={"bundled": {"code_sha256": read_snapshot("tasks")[task]}})
    assert policy.tasks["bundled"].allows(digest)
