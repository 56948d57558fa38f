"""Process groups of the device mesh."""

import pytest
from cluster_launching import COLLECTIVE_SECONDS, launch
from cluster_mesh_cases import read_axis_timeouts
from foedus.client_sdk.config.cluster import ParallelLayout


@pytest.mark.slow
def test_subgroups_have_the_timeout_of_the_default_group():
    assert launch(read_axis_timeouts, 4, ParallelLayout(dp=2, tp=2)) == [[COLLECTIVE_SECONDS] * 4] * 4
