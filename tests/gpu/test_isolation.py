"""On a GPU, no record can fail a private release or change the precision of others, and raw columns stay exact."""

import pytest
from cluster_raw_inputs import PLACES, SCALED

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test also compiles the emulated GPU


def test_a_value_out_of_range_disables_the_emulated_gpu(worker):
    worker.require_emulator()
    worker.call("check_assertions")


@pytest.mark.parametrize("path", ["graph", "batched", "required", "people", "cached"])
@pytest.mark.parametrize("fault", ["label", "token", "probability"])
def test_a_bad_record_counts_as_zero_as_on_a_cpu(worker, fault, path):
    worker.call("run_case", name="release_bad_values", fault=fault, path=path)


def test_a_bad_record_does_not_fail_the_measurement_of_columns(worker):
    assert worker.call("run_case", name="measure_bad_columns")


@pytest.mark.parametrize(
    ("fault", "layout"), [("token", {"dp": 2}), ("label", {"dp": 2, "shard": True}), ("label", {"tp": 2})], ids=str
)
def test_a_bad_record_counts_as_zero_on_a_cluster(worker, tmp_path, fault, layout):
    worker.require_gpus(2)
    worker.call("release_on_ranks", folder=str(tmp_path), fault=fault, layout=layout)


def test_the_size_of_a_group_does_not_switch_convolutions_to_tf32(worker):
    found = worker.call("run_case", name="sum_in_groups", sizes=[512, 511, 32, 1])
    assert (found["allowed"], found["afterwards"]) == ([False], True)
    assert found["distance"] < 1e-3  # in clip norms


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_sharding_does_not_round_raw_columns_on_gpus(worker, precision):
    worker.require_gpus(2)
    ranks = worker.call("run_case", name="scale_sharded_columns", ranks=2, precision=precision)
    assert ranks == [[SCALED] * len(PLACES)] * 2
