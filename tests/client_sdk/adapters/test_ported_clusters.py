"""Ported tasks give the same result on a cluster as in one process."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import ported_tasks
import pytest
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.config.cluster import ClusterSettings
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.plan import ExamplePrivacy
from ported import make_job

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("layout", [{"dp": 2}, {"dp": 2, "shard": True}, {"pp": 2}, {"tp": 2}], ids=str)
@pytest.mark.parametrize("library", ["trainer", "lightning"])
def test_cluster_equals_one_process(library, layout, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(ported_tasks.__file__).parent))
    (tmp_path / "script.py").write_text("from ported_tasks import task\n")
    parameters = {"library": library, "metrics": library == "trainer" or "pp" not in layout}
    entry = TaskEntry(entry="script.py:task", parameters=parameters, layout=layout)
    cluster, alone = (
        load_tasks({"ported": entry}, tmp_path, ClusterSettings())["ported"].task,
        ported_tasks.task(**parameters),
    )
    first = alone.initial(0)
    job = make_job(round=2, rounds=3)
    expected = alone.train(first, job).model
    assert np.abs(expected.trainable_D - first.trainable_D).max() > 1e-3
    np.testing.assert_allclose(cluster.train(first, job).model.trainable_D, expected.trainable_D, atol=1e-5)
    assert cluster.evaluate(expected).metrics == pytest.approx(alone.evaluate(expected).metrics, abs=1e-5)
    if "pp" in layout:
        return  # pipelines have no DP-SGD
    private = make_job(privacy=ExamplePrivacy(clip_norm=0.1, noise_multiplier=1e-3), steps=2, batch_size=22)
    results = [one.train_privately(first, private).model.trainable_D for one in (cluster, alone)]
    np.testing.assert_allclose(*results, atol=2e-5)
