"""The ranks of a site renumber their targets like a single process."""

import class_folders
import numpy as np
import pytest
from foedus.client_sdk.config import SiteConfig
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.task import TrainingJob
from foedus.core.class_names import use_labels
from foedus.core.configuration import validate
from foedus.plan import ExamplePrivacy, LocalTraining

pytestmark = pytest.mark.slow


def test_two_replicas_use_the_reviewed_class_numbers(tmp_path):
    entry = {"entry": f"{class_folders.__file__}:task_for", "parameters": {"classes": "benign,malignant"}}
    keys = {"name": "a", "federation": "f", "server": "localhost:1", "tasks": {"toy": entry | {"layout": {"dp": 2}}}}
    config = validate(SiteConfig, keys, "site.toml")
    cluster = load_tasks(config.tasks, tmp_path, config.cluster)["toy"].task
    reference = class_folders.build_task(
        lambda: class_folders.Folders(class_folders.NAMES, held=("benign", "malignant"), size=60), labels=()
    )
    training = LocalTraining(steps=3, batch_size=120, learning_rate=1.0)
    privacy = ExamplePrivacy(noise_multiplier=1e-9, clip_norm=1.0)
    job = TrainingJob(run="r", round=1, site="a", training=training, seed=0, privacy=privacy)
    start = cluster.initial(0).with_labels(class_folders.NAMES[::-1])  # the file's names must not count
    with use_labels(class_folders.NAMES):
        together, alone = (task.train_privately(start, job).model for task in (cluster, reference))
        assert cluster.evaluate(together).metrics["accuracy"] == 1
    np.testing.assert_allclose(together.trainable_D, alone.trainable_D, atol=1e-5)
