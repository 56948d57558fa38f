"""Host work, synchronisations and copied bytes of a step on the emulated GPU."""

import math

import numpy as np
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test also compiles the emulated GPU


@pytest.mark.parametrize("layout", [{"dp": 2}, {"dp": 3}, {"dp": 2, "shard": True}, {"dp": 2, "tp": 2}], ids=str)
def test_ranks_divide_the_noise_and_add_it_once(worker, layout):
    worker.require_emulator()
    ranks = worker.call("run_case", name="divide_noise", ranks=math.prod(layout.values()), layout=layout)
    shards = {place: values for rank in ranks for place, values in rank["noise"].items()}
    assert all(values == shards[place] for rank in ranks for place, values in rank["noise"].items())
    noise = np.concatenate(list(shards.values()))
    assert noise.std() == pytest.approx(1, rel=0.02)
    assert len(noise) - len(np.unique(noise)) < 15
    for rank in ranks:
        held = sum(map(len, rank["noise"].values())) / 10
        assert rank["generated"] == pytest.approx(held if layout.get("shard") else held / layout["dp"], rel=0.01)
        assert rank["counters"]["bytes_to_device"] == 0
        assert (rank["counters"]["synchronisations"], rank["counters"]["bytes_to_host"]) == (0, 0)


@pytest.mark.parametrize("replicas", [2, 3])
def test_a_replicated_step_with_batchnorm_synchronises_twice(worker, replicas):
    worker.require_emulator()
    ranks = worker.call("run_case", name="replicate_batchnorm", ranks=replicas)
    for rank in ranks:
        assert rank["distance"] < 1e-10
        # The loss, and DDP's used parameters.
        assert rank["counters"]["synchronisations"] == 2
        assert rank["counters"]["bytes_to_host"] == 8 + 4 * rank["parameters"]
    # The batch, and for each replica the momentum and width of 53 layers, and DDP's used parameters.
    each = 16 * 53 + 4 * ranks[0]["parameters"]
    assert sum(rank["counters"]["bytes_to_device"] for rank in ranks) == ranks[0]["batch_bytes"] + replicas * each
