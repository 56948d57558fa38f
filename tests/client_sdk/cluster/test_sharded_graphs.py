"""The ranks of a sharded model run its graphs together, whichever courses their examples take."""

from functools import cache

import pytest
from cluster_graph_cases import MARKED, NUM, NUM_BLOCKS, Network, run_all
from cluster_launching import launch
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.client_sdk.dpsgd.loading.sampling import GRAPH, LOOP

pytestmark = pytest.mark.slow

LAYOUTS = {"shard": ParallelLayout(dp=2, shard=True), "tp": ParallelLayout(tp=2)}
EVERY, UNMARKED = list(range(NUM)), [index for index in range(NUM) if index not in MARKED]
CASES = {
    "plain": ("plain", {}),
    "fp16": ("plain", {"precision": "fp16"}),
    "bf16": ("plain", {"precision": "bf16"}),
    "recompute": ("plain", {"recompute": True}),
    **{variant: (variant, {}) for variant in ("skips a block", "raises in an operator", "reads a shard")},
}


@cache
def launched(layout):
    ranks = launch(run_all, 2, [(LAYOUTS[layout], *case) for case in CASES.values()])
    return dict(zip(CASES, zip(*ranks, strict=True), strict=True))


def list_members(layout, case, path):
    replicas = launched(layout)[case][: LAYOUTS[layout].dp]
    return sorted(member for found in replicas for member in found.members.get(path, ()))


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_sum_is_that_of_autograd(layout, case):
    for found in launched(layout)[case]:
        assert found.error < {"fp16": 0.01, "bf16": 0.1}.get(case, 1e-5)


@pytest.mark.parametrize("case", ["plain", "fp16", "bf16", "recompute", "skips a block"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_example_counts_in_one_pass_of_a_graph(layout, case):
    assert (list_members(layout, case, GRAPH), list_members(layout, case, LOOP)) == (EVERY, [])


@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_example_that_raises_moves_no_other_from_its_graph(layout):
    assert [list_members(layout, "raises in an operator", path) for path in (GRAPH, LOOP)] == [UNMARKED, []]


def test_an_example_runs_alone_if_tensor_parallel_ranks_read_different_values():
    assert [list_members("tp", "reads a shard", path) for path in (GRAPH, LOOP)] == [UNMARKED, MARKED]


def test_a_pass_holds_the_weights_of_one_block_at_a_time():
    model = Network("plain")
    head, blocks = (sum(one.numel() for one in part.parameters()) for part in (model.head, model.blocks))
    for found in launched("shard")["plain"]:
        assert blocks / NUM_BLOCKS <= found.num_gathered < head + 1.2 * blocks / NUM_BLOCKS  # FSDP pads the shards


def test_a_trace_does_not_hold_the_gradient_of_the_whole_model():
    total = sum(one.numel() for one in Network("plain").parameters())
    for found in launched("shard")["plain"]:
        assert 0 < found.num_traced < total / NUM_BLOCKS


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_graph_recomputes_checkpointed_blocks_instead_of_keeping_their_activations(layout):
    assert launched(layout)["recompute"][0].num_layers >= launched(layout)["plain"][0].num_layers + NUM_BLOCKS
