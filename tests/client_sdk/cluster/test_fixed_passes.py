"""On a cluster, no record changes a bit of another's gradient."""

import numpy as np
import pytest
from cluster_launching import launch
from cluster_rounding_cases import BRANCHING, ORDINARY, read_gradients
from foedus.client_sdk.config.cluster import ParallelLayout


@pytest.mark.middle
@pytest.mark.parametrize("batched", [False, True], ids=["default", "declared"])
@pytest.mark.parametrize("shard", [False, True], ids=["replicas", "fsdp"])
def test_an_added_record_changes_no_bit_of_the_other_gradients_on_two_ranks(shard, batched):
    seed = np.random.randint(1 << 30)
    for steps in launch(read_gradients, 2, ParallelLayout(dp=2, shard=shard), batched, seed):
        for sample, added, without_ND, with_ND in steps:
            assert np.flatnonzero(without_ND.any(1)).tolist() == sample.tolist()
            changed = np.flatnonzero((without_ND != with_ND).any(1))
            assert changed.tolist() == ([added] if added in (ORDINARY, BRANCHING) else [])
