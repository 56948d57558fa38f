"""``foedus demo hospitals``, which ``make demo`` runs."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import ConfigError
from foedus.examples import hospitals
from foedus.examples.display import open_demo_folder
from foedus.examples.heart.baseline import Quality
from foedus.examples.hospitals.comparison import Row
from scipy.stats import binomtest


def test_the_plan_leaves_the_settings_to_foedus():
    plan = tomllib.loads(Path(hospitals.__file__).with_name("plan.toml").read_text())
    assert plan.keys() == {"name", "task", "cohort"}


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


@pytest.mark.parametrize("option", ["--report", "--json-file"])
def test_an_output_may_go_to_the_folder_that_keep_creates(tmp_path, monkeypatch, option):
    def run(*, keep, report, json_file, dashboard):
        with open_demo_folder(keep, ""):
            (json_file or report).write_text("result")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("foedus.examples.hospitals.demo.run", run)
    words = ["demo", "hospitals", "--keep", "out", option]
    assert isinstance(CliRunner().invoke(root, [*words, "out/missing/file"]).exception, ConfigError)
    assert CliRunner().invoke(root, [*words, "out/file"], catch_exceptions=False).exit_code == 0
    assert Path("out/file").read_text() == "result"
