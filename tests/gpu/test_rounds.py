"""A GPU keeps a run's model between rounds, and does not wait for the host to load a sample."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),  # the first test also compiles the emulated GPU
    pytest.mark.skipif(os.environ.get("TEST_DEVICE") == "cpu", reason="needs a real or emulated GPU"),
]


@pytest.fixture
def check(worker, tmp_path):
    def run(name):
        command = [sys.executable, Path(__file__).with_name("round_cases.py"), name, tmp_path]
        done = subprocess.run(command, env=worker.environment, capture_output=True, text=True, check=False)
        return done.stderr if done.returncode else ""

    return run


def test_rounds_and_evaluations_load_their_weights_into_the_same_tensors(check):
    assert not check("keeps_the_module")


def test_an_error_a_shared_gpu_or_another_run_frees_the_module_and_its_graphs(check):
    assert not check("drops_the_module")


def test_a_review_leaves_the_worker_and_its_module_alone(check):
    assert not check("survives_a_review")


def test_the_next_sample_is_loaded_during_a_step_with_the_same_values(check):
    assert not check("loads_ahead")


def test_simulations_and_task_check_use_the_gpu_unless_the_task_names_a_device(check):
    assert not check("simulates_on_the_gpu")
