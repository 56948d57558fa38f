"""A site under a 512 MB limit trains with a real server and four other sites, without loading PyTorch."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

BENCHMARK = Path(__file__).resolve().parents[2] / "benchmarks/small_device.py"


def measure(case, *options):
    command = [sys.executable, BENCHMARK, "--no-install", "--json", "--cases", case, *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    [row] = json.loads(done.stdout)["rows"]
    return row


def test_a_numpy_site_learns_with_masks_and_distributed_dp_within_the_limit():
    row = measure("numpy:5:distributed-dp")
    assert row["finished"], row["reason"]
    assert 100 < row["total_mb"] <= row["bound_mb"] < 512
    assert "numpy" in row["libraries"]
    assert not {"torch", "scipy", "pandas"} & set(row["libraries"])
    assert row["metrics"]["loss"] < 0.9  # the initial model's is about 1


def test_a_table_site_trains_with_dp_sgd_within_the_limit():
    row = measure("tables:10000")
    assert row["fits"], row
    assert "torch" not in row["libraries"]
    assert row["metrics"]["accuracy"] > 0.8


def test_the_limit_is_enforced():
    row = measure("numpy:50:plain", "--limit", "200")
    assert (row["finished"], row["reason"]) == (False, "the site ran out of memory")
