"""Process groups of the device mesh."""

import pytest
from cluster_launching import launch
from cluster_mesh_cases import read_axis_timeouts
from foedus.client_sdk.config.cluster import ParallelLayout


@pytest.mark.slow
def test_subgroups_have_the_given_timeout():
    assert launch(read_axis_timeouts, 4, ParallelLayout(dp=2, tp=2)) == [[77] * 4] * 4
