"""Privacy ledger under killed and racing processes: no data use or release is uncharged, no budget is spent twice."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


def printed(scenario, folder):
    script = Path(__file__).parents[3] / "support" / "ledger_processes.py"
    done = subprocess.run([sys.executable, script, scenario, folder], capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.slow
@pytest.mark.faults
def test_a_kill_after_any_line_leaves_nothing_that_was_not_charged(tmp_path):
    assert printed("kills", tmp_path) == ["0/0", "0/1", "1/1", "1/2", "2/2"]


def test_of_two_runs_that_race_for_the_last_of_the_budget_one_is_refused(tmp_path):
    assert printed("race", tmp_path) == ["0", "5"]
