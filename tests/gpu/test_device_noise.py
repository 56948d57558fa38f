"""The kernel that generates DP-SGD's noise on a GPU. The emulated GPU compiles the same source for the host."""

import os

import pytest
from scipy import stats

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),  # the first test also compiles the emulated GPU
    pytest.mark.skipif(os.environ.get("TEST_DEVICE") == "cpu", reason="needs a GPU"),
]


@pytest.mark.parametrize("dtype", ["float64", "float32", "bfloat16"])
def test_noise_on_a_gpu_is_chacha20_on_the_grid(worker, dtype):
    for size in (0, 1, 7, 4096, 300_002):
        worker.call("run_case", name="compare_with_chacha20", size=size, dtype=dtype)


@pytest.mark.sample
def test_the_streams_of_a_gpu_are_normal_and_independent(worker):
    found = worker.call("run_case", name="describe_noise", size=1_000_000)
    assert found["p_value"] > 0.001
    assert found["deviation"] == pytest.approx(1, abs=0.002)
    assert found["beyond_four"] == pytest.approx(2 * stats.norm.sf(4), rel=0.25)
    assert found["correlation"] < 0.01  # five standard errors
    assert found["repeatable"]
