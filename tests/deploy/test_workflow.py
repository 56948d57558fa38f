"""The GitHub workflow fails where a developer's machine would skip tests."""

import os
import subprocess

import pytest
import yaml
from release import ROOT, Release

WORKFLOW = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text())
JOB = WORKFLOW["jobs"]["ci"]


def test_each_event_runs_one_command_and_the_schedule_runs_everything():
    events = WORKFLOW[True]  # YAML reads the key "on" as a Boolean
    commands = {
        event: [step["run"].partition(" SEED")[0] for step in JOB["steps"] if f"'{event}'" in step.get("if", "")]
        for event in events
    }
    assert commands["push"] == commands["pull_request"] == [".ci/run"]
    assert commands["schedule"] == commands["workflow_dispatch"] == ["make test-all"]


@pytest.mark.parametrize(
    ("required", "outcome"), [("", pytest.skip), (JOB["env"]["REQUIRE_RELEASES"], pytest.fail)], ids=["local", "ci"]
)
def test_a_missing_release_fails_only_in_the_workflow(monkeypatch, required, outcome):
    monkeypatch.setenv("REQUIRE_RELEASES", required)
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception), match="git fetch --unshallow") as raised:
        Release("0.0.0", "0" * 40, 0).export()
    assert raised.type is outcome.Exception


@pytest.mark.parametrize(("index", "passes"), [("", False), ("https://index.example/cpu", True)])
def test_the_workflow_needs_the_cpu_index(index, passes):
    [script] = [step["run"] for step in JOB["steps"] if "CPU index" in step.get("name", "")]
    environment = os.environ | {"PIP_EXTRA_INDEX_URL": index}
    done = subprocess.run(["bash", "-ec", script], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode == 0) == passes
    assert passes or "TORCH_INDEX_URL" in done.stderr
