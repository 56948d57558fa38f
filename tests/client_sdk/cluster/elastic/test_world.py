"""The ranks that torchrun has started: their order, and the layout that fits them."""

import pytest
from foedus.client_sdk.cluster.elastic.world import choose_rank, fit_layout
from foedus.client_sdk.config.cluster import ParallelLayout
from torch.distributed import HashStore


@pytest.mark.parametrize(
    ("asked", "num_ranks", "dp"),
    [
        ({"dp": 4}, 4, 4),
        ({"dp": 4}, 3, 3),
        ({"dp": 2}, 8, 2),
        ({"dp": 2, "tp": 2}, 3, 1),
        ({"dp": 2, "tp": 2, "pp": 2}, 7, 1),
        ({"dp": 1, "tp": 2, "pp": 2}, 3, None),
        ({"dp": 4, "tp": 2, "shard": True}, 5, 2),
        ({"dp": 4, "tp": 2, "shard": True}, 3, None),
    ],
)
def test_only_the_replicas_shrink(asked, num_ranks, dp):
    assert fit_layout(ParallelLayout(**asked), num_ranks) == (dp and ParallelLayout(**asked | {"dp": dp}))


def test_the_machine_with_the_files_comes_first_wherever_torchrun_has_put_it(monkeypatch):
    store, ranks = HashStore(), {}
    monkeypatch.setenv("WORLD_SIZE", "6")
    for rank, local_rank in [(3, 1), (2, 0), (4, 2), (0, 0), (1, 1), (5, 0)]:  # machines of two, three and one
        monkeypatch.setenv("RANK", str(rank))
        monkeypatch.setenv("LOCAL_RANK", str(local_rank))
        ranks[rank] = choose_rank(store, has_files=2 <= rank <= 4)
    assert [ranks[rank] for rank in range(6)] == [4, 5, 0, 1, 2, 3]
