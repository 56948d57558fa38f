"""On a cluster, no record changes a bit of another's gradient."""

import numpy as np
import pytest
from cluster_launching import launch
from cluster_rounding_cases import BRANCHING, ORDINARY, read_gradients
from foedus.client_sdk.config.cluster import ParallelLayout


@pytest.mark.middle
@pytest.mark.parametrize("batched", [False, True], ids=["graph", "batched"])
@pytest.mark.parametrize("layout", [{"dp": 2}, {"dp": 2, "shard": True}, {"tp": 2}], ids=["replicas", "fsdp", "tp"])
def test_an_added_record_changes_no_bit_of_the_other_gradients_on_two_ranks(layout, batched):
    seed = np.random.randint(1 << 30)
    for steps in launch(read_gradients, 2, ParallelLayout(**layout), batched, seed):
        for sample, added, without_ND, with_ND in steps:
            assert np.flatnonzero(without_ND.any(1)).tolist() == sample.tolist()
            changed = np.flatnonzero((without_ND != with_ND).any(1))
            assert changed.tolist() == ([added] if added in (ORDINARY, BRANCHING) else [])
