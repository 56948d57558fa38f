"""``foedus audit privacy``: output and exit status."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from foedus.client_sdk.dpsgd.tuning import measurement, step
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


def audit_quickstart(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text('name = "p"\ntask = "t"\n')
    done = CliRunner().invoke(audit, ["privacy", str(path), "--examples", "300", "--json"], catch_exceptions=False)
    return done.exit_code, [finding["verdict"] for finding in json.loads(done.output)["data"]]


def test_the_default_plan_passes_its_audit(tmp_path):
    assert audit_quickstart(tmp_path) == (0, ["holds", "attack works", "holds"])


@pytest.mark.slow
@pytest.mark.parametrize(("group", "factor", "by_canaries"), [("body", 100, "leaks"), ("head", 1.1, "holds")])
def test_loose_automatic_clipping_is_noticed(tmp_path, monkeypatch, group, factor, by_canaries):
    divide = step.divide_sensitivity

    def loosen(*arguments):
        return {name: share * (factor if name == group else 1) for name, share in divide(*arguments).items()}

    monkeypatch.setattr(step, "divide_sensitivity", loosen)
    assert audit_quickstart(tmp_path) == (1, [by_canaries, "attack works", "leaks"])


@pytest.mark.slow
def test_statistics_beyond_their_sensitivity_are_noticed(tmp_path, monkeypatch):
    encode = measurement.encode_record
    monkeypatch.setattr(measurement, "encode_record", lambda *given, **named: 1.2 * encode(*given, **named))
    assert audit_quickstart(tmp_path) == (1, ["holds", "attack works", "leaks"])


def test_without_torch_it_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(ConfigError, match="needs the package torch"):
        CliRunner().invoke(audit, ["privacy"], catch_exceptions=False)


def test_a_plan_needs_the_number_of_examples(plan: str) -> None:
    with pytest.raises(ConfigError, match="number of a site's examples"):
        CliRunner().invoke(audit, ["privacy", plan], catch_exceptions=False)
