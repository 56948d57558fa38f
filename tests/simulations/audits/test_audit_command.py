"""``foedus audit privacy``: output and exit status."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from foedus.errors import ConfigError
from foedus.simulations.audits import canaries
from foedus.simulations.audits import canaries as canary_findings
from foedus.simulations.audits.cli import audit

PLAN = """
name = "p"
task = "t"
rounds = 1
[training]
steps = 5
[privacy]
unit = "example"
noise_multiplier = 4.0
"""


@pytest.fixture
def plan(tmp_path: Path) -> str:
    path = tmp_path / "plan.toml"
    path.write_text(PLAN)
    return str(path)


def test_a_plan_is_audited_beside_half_its_noise(plan: str) -> None:
    done = CliRunner().invoke(audit, ["privacy", plan, "--examples", "320", "--json"], catch_exceptions=False)
    own, half = json.loads(done.output)["data"]
    assert done.exit_code == 0
    assert own["verdict"] == "holds"
    assert own["protection"] == "noise multiplier 4, 5 steps, sampling rate 0.1"
    assert half["control"]


def test_leakage_above_accounted_epsilon_exits_with_1(plan: str, monkeypatch: pytest.MonkeyPatch) -> None:
    leaky = canaries.Audit(canaries.Guesses(100, 100, 100), lower_bound=3.0, charged=1.0)
    monkeypatch.setattr(canary_findings, "run_audit", lambda *terms: leaky)
    done = CliRunner().invoke(audit, ["privacy", plan, "--examples", "320"])
    assert done.exit_code == 1
    assert "leaks" in done.output


def test_without_torch_it_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(ConfigError, match="needs the package torch"):
        CliRunner().invoke(audit, ["privacy"], catch_exceptions=False)


def test_a_plan_needs_the_number_of_examples(plan: str) -> None:
    with pytest.raises(ConfigError, match="number of a site's examples"):
        CliRunner().invoke(audit, ["privacy", plan], catch_exceptions=False)
