"""Four sites with four layouts train the model that plain single processes train."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from foedus.client_sdk.task import TrainingJob, job_seed
from foedus.examples.shakespeare.demo import run, shakespeare_plan
from foedus.examples.shakespeare.task import task_for
from foedus.examples.shakespeare.text import ROLES
from foedus.modelfile import ModelFile

pytestmark = [pytest.mark.parity, pytest.mark.slow, pytest.mark.timeout(900)]


def test_four_layouts_train_as_four_single_processes_do(tmp_path: Path, capsys) -> None:
    # Without dropout, since the client's own loop has one draw for a whole batch and ranks one for each micro-batch.
    run(rounds=1, keep=tmp_path / "spread", json_file=None, dropped=0.0)
    assert "round 1/1  bits_per_character" in capsys.readouterr().err  # pooled by secure aggregation
    spread_D = ModelFile.open(tmp_path / "spread" / "model.safetensors").read().trainable_D
    plan = shakespeare_plan()
    start = task_for(role=ROLES[0]).initial(plan.seed)
    moves, weights = [], []
    for role in ROLES:
        job = TrainingJob(run="run", round=1, site=role, training=plan.training, seed=job_seed(plan.seed, 1, role))
        result = task_for(role=role, dropped=0.0).train(start, job)
        moves.append(result.model.trainable_D.astype(np.float64) - start.trainable_D)
        weights.append(result.num_examples)
    moved_D = np.average(moves, axis=0, weights=weights)
    assert np.linalg.norm(moved_D) > 0.1
    assert np.linalg.norm(spread_D - (start.trainable_D + moved_D)) < 1e-3 * np.linalg.norm(moved_D)
