"""A pipeline's checkpoint that release 0.1.0 wrote resumes with the current code, which chooses its own stages."""

import numpy as np
import pytest
from release import CURRENT, V0_1

pytestmark = pytest.mark.slow
STEPS = 8

TASK = """
import os, time
from pathlib import Path
import foedus, torch
from torch import nn

def build():
    model = nn.Sequential(nn.Embedding(11, 8), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 11))
    model[4].weight = model[0].weight
    return model.double()

def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])

class Examples:
    def __len__(self):
        return 64

    def __getitem__(self, index):
        if os.environ.get("RANK") == "0":
            with Path(__file__).with_name("read").open("a") as file:
                print(index, file=file)
            time.sleep(0.05 * Path(__file__).with_name("stop").exists())
        return torch.tensor(index % 11), torch.tensor(index % 7)

task = foedus.TorchTask(name="tied", model=build, loss=loss, train_data=Examples)
"""

CLIENT = f"""
import contextlib, sys
from pathlib import Path
import numpy as np
from foedus.client_sdk.cluster.settings import ClusterSettings
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.loading import load_tasks
from foedus.client_sdk.task import TrainingJob
from foedus.plan import LocalTraining

home = Path(sys.argv[1])

def report(steps):
    if (home / "stop").exists() and list(home.glob("saved/**/*manifest*")):
        raise InterruptedError

def train(layout, **options):
    entry = TaskEntry(entry="tied.py:task", layout=layout)
    task = load_tasks({{"tied": entry}}, home, ClusterSettings(checkpoint_seconds=0.01))["tied"].task
    training = LocalTraining(steps={STEPS}, batch_size=8, optimizer="adamw", learning_rate=0.02, proximal_mu=0.1)
    job = TrainingJob(run="r", round=1, site="s", training=training, seed=5, **options)
    return task.train(task.initial(1), job).model.trainable_D

with contextlib.suppress(InterruptedError):
    resumed = train({{"pp": 2}}, checkpoints=home / "saved", report=report)
    np.savez(home / "trained.npz", resumed=resumed, alone=train(None))
"""


def test_a_pipeline_resumes_from_a_checkpoint_of_the_release(tmp_path):
    release = V0_1.export()
    (tmp_path / "tied.py").write_text(TASK)
    (tmp_path / "stop").touch()
    release.python("-P", "-c", CLIENT, tmp_path)
    assert not (tmp_path / "trained.npz").exists()

    (tmp_path / "stop").unlink()
    (tmp_path / "read").unlink()
    CURRENT.python("-P", "-c", CLIENT, tmp_path)

    assert len(set((tmp_path / "read").read_text().split())) < 64, "the first steps were not repeated"
    with np.load(tmp_path / "trained.npz") as trained:
        np.testing.assert_allclose(trained["resumed"], trained["alone"], atol=1e-6)
