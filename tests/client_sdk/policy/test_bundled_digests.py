"""Code digests of bundled tasks: a digest pinned from a release allows only the current code of the same task."""

from datetime import time

import pytest
from foedus.client_sdk.diagnostics.doctor import check_policy
from foedus.client_sdk.policy import Policy, WorkRequest, check
from foedus.client_sdk.policy.bundled_digests import DIGESTS
from foedus.client_sdk.tasks.entry import code_sha256


@pytest.mark.parametrize("package", DIGESTS)
def test_table_is_current(package, tmp_path):
    assert DIGESTS[package][-1] == code_sha256(package, tmp_path), "update client_sdk/policy/bundled_digests.py"


@pytest.mark.parametrize("pinned", DIGESTS)
@pytest.mark.parametrize("installed", DIGESTS)
def test_released_pin_allows_only_its_successor(pinned, installed):
    policy, code = Policy(tasks={"toy": {"code_sha256": DIGESTS[pinned][0]}}), DIGESTS[installed][-1]
    request = WorkRequest(task="toy", code_sha256=code, cohort_size=3, rounds_done=0, rounds=1, local_time=time())
    assert (check(policy, request) is None) == check_policy(policy, {"toy": code}).ok == (pinned == installed)
