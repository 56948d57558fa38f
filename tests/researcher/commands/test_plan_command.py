"""``foedus plan check`` on the command line."""

from __future__ import annotations

import json
import subprocess
import sys

import numpy as np
import pytest
from click.testing import CliRunner
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model, write_model
from foedus.plan import AggregatorPlan
from foedus.researcher.commands.plan import plan
from local_committee import aggregate_locally

PLAN = """
name = "study"
task = "toy"
rounds = 3
model = "initial.safetensors"
protection = "{protection}"
privacy = "none"
training = {{ epochs = 1 }}
aggregator = {{ name = "{rule}", f = 1 }}
cohort = {{ minimum = 5 }}
"""


@pytest.fixture
def check(tmp_path):
    def run(*flags, rule="trimmed-mean", protection="auto"):
        (tmp_path / "plan.toml").write_text(PLAN.format(rule=rule, protection=protection))
        return CliRunner().invoke(plan, ["check", str(tmp_path / "plan.toml"), "--sites", "5", *flags])

    return run


def test_a_plan_that_can_run_shows_its_terms(check):
    result = check()
    assert result.exit_code == 0
    for text in ('committee (selected by "auto")', "two colluding members", "1 Byzantine site", "a site sends 2 and"):
        assert text in result.output


def test_a_plan_that_cannot_run_exits_with_one(check):
    result = check("--json", rule="bulyan")
    data = json.loads(result.output)["data"]
    assert (result.exit_code, data["can_run"], data["refused_at_submission"]) == (1, False, False)
    assert data["nearest"]["changes"] == {"aggregator.name": "trimmed-mean"}


def test_plain_traffic_comes_from_the_model_file(check, tmp_path):
    arrays = {"w": np.zeros((100, 300), np.float32)}
    path = write_model(tmp_path / "initial.safetensors", Model.of(infer_layout(arrays), arrays)).path
    traffic = json.loads(check("--json", protection="none").output)["data"]["bytes_per_round"]
    assert (traffic["site_sends"], traffic["site_receives"]) == (arrays["w"].nbytes, path.stat().st_size)


@pytest.mark.parametrize("rule", ["trimmed-mean", "krum"])
def test_member_traffic_matches_a_real_round(check, rule):
    updates_ND = np.random.default_rng(0).standard_normal((5, 50_000), np.float32)
    measured = max(aggregate_locally(AggregatorPlan(name=rule, f=1), updates_ND).sent_bytes)
    traffic = json.loads(check("--json", "--values", "50000", rule=rule).output)["data"]["bytes_per_round"]
    assert traffic["member_sends"] == pytest.approx(measured, rel=0.1)


def test_the_time_follows_the_link(check):
    def estimate(*flags):
        return json.loads(check("--json", *flags).output)["data"]

    narrow = estimate("--values=25000000", "--mbit=8")
    assert narrow["seconds_per_round"] == pytest.approx(narrow["bytes_per_round"]["member_receives"] / 1e6, rel=0.25)
    # The members alone need about 30 sequential messages.
    assert 30 < estimate("--values=7500", "--rtt-ms=1000")["seconds_per_round"] < 60
    assert estimate()["seconds_per_round"] is None
    assert "per round at 100 Mbit/s and 40 ms" in check("--values=7500").output
    assert [check(flag).exit_code for flag in ("--mbit=0", "--mbit=nan", "--rtt-ms=-1")] == [2] * 3


def test_the_command_needs_no_torch(check, tmp_path):
    check()
    code = "import sys; sys.modules['torch'] = None; from foedus.cli import main; main()"
    words = [sys.executable, "-c", code, "plan", "check", str(tmp_path / "plan.toml"), "--sites", "5"]
    assert subprocess.run(words, capture_output=True, text=True, check=True).stdout.startswith("study can run")


@pytest.mark.parametrize(
    ("rule", "num_values", "can_run"),
    [("multi-krum", 2**30, True), ("multi-krum", 2**30 + 1, False), ("trimmed-mean", 2**30 + 1, True)],
)
def test_a_distance_rule_limits_the_size_of_the_model(check, rule, num_values, can_run):
    result = check(f"--values={num_values}", rule=rule)
    assert (result.exit_code == 0, "at most 1,073,741,824" in result.output) == (can_run, not can_run)
