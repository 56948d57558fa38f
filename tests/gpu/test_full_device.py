"""Another program fills one site's GPU during a private study."""

import pytest
from faulty_study import open_study

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_a_full_gpu_costs_no_round_and_no_evaluation(tmp_path, worker):
    worker.require_emulator()
    environment = worker.environment | {"EMULATED_GPU_FULL": str(tmp_path / "north.gpu")}
    with open_study(tmp_path, environment) as study:
        study.sweep("masks", 2, dict.fromkeys(("before-training-1", "training-2", "evaluation-2"), "gpu"))
