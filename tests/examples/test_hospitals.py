"""``foedus demo hospitals``, which ``make demo`` runs."""

from __future__ import annotations

import json
import subprocess
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import ConfigError
from foedus.examples import hospitals
from foedus.examples.heart.baseline import Quality
from foedus.examples.heart.data import HOSPITALS
from foedus.examples.hospitals.comparison import Row
from foedus.simulations.local import FOEDUS
from scipy.stats import binomtest


def test_the_plan_leaves_the_settings_to_foedus():
    plan = tomllib.loads(Path(hospitals.__file__).with_name("plan.toml").read_text())
    assert (plan["protection"], plan["aggregator"]) == ("auto", {"name": "robust"})
    assert plan["privacy"] == {"tune": "auto", "target_epsilon": 8.0}
    assert "training" not in plan


@pytest.mark.parametrize("num_correct", [0, 46, 198, 250])
def test_the_interval_is_wilson_s(num_correct):
    quality = Quality(accuracy=num_correct / 250, auc=0.5, hospital_accuracy={}, hospital_auc={}, num_patients=250)
    expected = binomtest(num_correct, 250).proportion_ci(method="wilson")
    assert Row("model", quality).interval == pytest.approx(tuple(expected), abs=1e-5)


@pytest.mark.parametrize("option", ["--report", "--json-file"])
def test_an_unwritable_output_is_refused_before_training(tmp_path, monkeypatch, option):
    monkeypatch.chdir(tmp_path)
    refused = CliRunner().invoke(root, ["demo", "hospitals", option, "missing/file"])
    assert isinstance(refused.exception, ConfigError)
    assert "missing/file" in str(refused.exception)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_federation_survives_the_attack_that_ruins_the_mean(tmp_path):
    command = [*FOEDUS, "demo", "hospitals", "--json-file", "result.json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    result = json.loads((tmp_path / "result.json").read_text())
    assert (result["protection"], result["aggregator"]) == ("committee", "trimmed-mean")
    assert result["updates"] == dict.fromkeys([*HOSPITALS, "attacker"], result["rounds"])
    assert result["auc"] > 0.7 > 0.5 > result["undefended_auc"]  # wide margins: the DP noise is not seeded
    assert result["privacy"]["spent"].keys() == set(HOSPITALS)
    assert all(7.9 < epsilon <= 8 for epsilon in result["privacy"]["spent"].values())

    *lines, last = (done.stderr + done.stdout).splitlines()
    assert len(done.stderr.splitlines()) <= 6
    assert max(map(len, lines)) <= 80
    assert last == f"Report: {tmp_path.resolve() / 'foedus-demo.html'}"
    report = (tmp_path / "foedus-demo.html").read_text()
    assert "Privacy statement" in report
    for name, key in [("This federation", "accuracy"), ("Undefended mean", "undefended_accuracy")]:
        assert any(line.startswith(name) and f" {result[key]:.2f} " in line for line in lines)
        assert any(f">{name}<" in line and f">{result[key]:.2f}<" in line for line in report.splitlines())
