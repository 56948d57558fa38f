"""A rank runs many jobs, so each must release its model and its threads."""

import pytest
from cluster_launching import launch
from cluster_release_cases import count_survivors
from foedus.client_sdk.config.cluster import ParallelLayout

DP, SHARD, TP, PP = ParallelLayout(dp=2), ParallelLayout(dp=2, shard=True), ParallelLayout(tp=2), ParallelLayout(pp=2)
CASES = {
    "dp": (DP, "none", False),
    "dp-private": (DP, "none", True),
    "powersgd": (DP, "powersgd", False),
    "shard": (SHARD, "none", False),
    "shard-private": (SHARD, "none", True),
    "tp": (TP, "none", False),
    "tp-private": (TP, "none", True),
    "pp": (PP, "none", False),
}


@pytest.mark.slow
def test_no_parameter_or_thread_outlives_its_job():
    for counts in launch(count_survivors, 2, list(CASES.values())):
        assert dict(zip(CASES, counts, strict=True)) == dict.fromkeys(CASES, (0, 0))
