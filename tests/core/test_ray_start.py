"""The environment that Ray's head inherits. No test here starts Ray."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from foedus.aggregators.compute.ray_workers import RayWorkers
from foedus.core.ray_start import quiet_ray_start


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    (home := tmp_path / "home").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "")  # restored afterwards
    monkeypatch.delenv("RAY_USAGE_STATS_ENABLED")
    return home


def test_child_finds_the_cluster_file_and_the_users_files(home):
    (home / "token").write_text("mine\n")
    script = "cat ~/ray_bootstrap_config.yaml ~/token; echo $RAY_USAGE_STATS_ENABLED"
    with quiet_ray_start():
        assert subprocess.check_output(["sh", "-c", script], text=True).split() == ["{}", "mine", "0"]
    assert os.environ["HOME"] == str(home)
    assert [path.name for path in home.iterdir()] == ["token"]


def test_aggregation_starts_ray_in_that_environment(monkeypatch):
    def init(*_, **__):
        raise LookupError((Path.home() / "ray_bootstrap_config.yaml").exists())

    errors = SimpleNamespace(RayTaskError=KeyError, RayError=KeyError)
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace(is_initialized=bool, init=init, exceptions=errors))
    with pytest.raises(LookupError, match="True"):
        list(RayWorkers().map(len, [(0, 1)]))
