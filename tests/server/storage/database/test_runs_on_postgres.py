"""A test of each feature, run again on PostgreSQL with ``--database=postgres``."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

FEATURES = {
    "plain": ["end_to_end/test_one_round.py", "end_to_end/test_deleted_runs.py"],
    "asynchronous": ["end_to_end/test_asynchronous_rounds.py::test_a_restart_finds_the_buffer_as_it_was"],
    "masks": ["end_to_end/secagg/test_secure_rounds.py::test_two_masked_rounds_end_in_the_exact_mean"],
    "gossip": ["end_to_end/gossip/test_global_merge.py::test_under_a_leader_any_rule_merges_what_all_have_trained"],
    "committee": [
        "server/protection/committee/test_committee_runs.py::test_trimmed_mean_with_an_attacker_and_server_momentum"
    ],
    "analytics": ["extensions/analytics/end_to_end/test_queries.py::test_every_kind_is_answered_exactly_from_one_sum"],
    "privacy": ["server/hosting/backup/test_watermarks.py::test_a_late_site_adds_the_lost_rounds_that_only_it_saw"],
    "compression": [
        "algorithms/compression/test_simulated.py::test_the_real_server_gives_the_same_model_as_the_in_process_loop"
    ],
    "dashboard": ["server/monitoring/activity/test_history_calls.py"],
}


@pytest.mark.parametrize("feature", FEATURES)
def test_a_feature_works_on_postgres(feature, postgres):
    """``postgres`` only skips the test if PostgreSQL is not installed. The child process starts its own."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--database=postgres",
        "-p",
        "no:cacheprovider",
        *FEATURES[feature],
    ]
    result = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"^[1-9]\d* stores ran on PostgreSQL", result.stdout, re.MULTILINE), result.stdout
