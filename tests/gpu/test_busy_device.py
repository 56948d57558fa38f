"""A private pass gives a GPU its whole sample at once."""

import os

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test also compiles the emulated GPU


@pytest.mark.parametrize(("name", "most_waits"), [("long lstm", 1), ("packed gru", 1), ("batch norm", 1)])
def test_kernels_and_waits_do_not_grow_with_the_sample(worker, name, most_waits):
    worker.require_emulator()
    few, many = (worker.call("run_busy_case", case="count_step", name=name, size=size) for size in (16, 256))
    print(name, few, many)
    assert many["distance"] < 1e-4
    assert many["passes"] == many["replays"] <= 4
    assert many["kernels"] <= many["passes"] * few["kernels"]
    assert many["synchronisations"] <= most_waits


@pytest.mark.parametrize(("precision", "tolerance"), [("as-built", 1e-3), ("bf16", 0.1)])
def test_a_captured_pass_follows_the_sample_the_weights_and_the_task(worker, precision, tolerance):
    found = worker.call("run_busy_case", case="follow_changes", precision=precision)
    assert max(found["distances"]) < tolerance
    assert found["captured"] or os.environ.get("TEST_DEVICE") == "cpu"


def test_cudnn_does_not_plan_for_each_size_of_the_sample(worker):
    worker.require_emulator()
    *within, afterwards = worker.call("run_busy_case", case="read_cudnn_flags")
    assert set(map(tuple, within)) == {(False, False)}
    assert afterwards == [True, True]


def test_private_evaluation_uses_the_free_memory_of_the_device(worker):
    worker.require_emulator()
    on_cpu, on_device = worker.call("run_busy_case", case="count_evaluation_passes")
    assert sum(on_device) == 12
    assert len(on_device) <= 3
    assert max(on_cpu, default=1) < max(on_device)
