"""Which initial weights the automatic settings shrink, and what happens with a server that does not."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus import TorchTask
from foedus.algorithms.tuning.algorithm import SETTINGS, AutoTune
from foedus.client_sdk.losses import ClassificationLoss
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.client_sdk.training.algorithm.shared_noise import compute_clipped_sum
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.resolver import fit_plan
from torch import nn


def make_task(width=16, classes=3):
    data = torch.utils.data.TensorDataset(torch.full((20, width), 100.0), torch.arange(20) % classes)
    return TorchTask(
        name="a", model=lambda: nn.Linear(width, classes), loss=ClassificationLoss(), train_data=lambda: data
    )


def make_settings(centre, width=16):
    """Settings for inputs of unit variance around ``centre``, with negligible steps."""
    return {SETTINGS: np.array([0.7 * width**0.5, 1e-9, 2.2, 1e-9, *[centre] * width], np.float32)}


def make_job(round, broadcast, noise="local"):
    privacy = {"tune": "auto", "target_epsilon": 8, "noise": noise}
    plan = fit_plan(Plan(name="a", task="a", rounds=6, protection="masks", privacy=privacy), 5)
    settings = {"training": plan.training, "privacy": plan.privacy, "algorithm": plan.algorithm}
    return TrainingJob(run="r", round=round, rounds=6, site="a", seed=0, broadcast=broadcast, **settings)


@pytest.mark.parametrize(("width", "classes"), [(2, 1), (13, 1), (384, 20)])
def test_a_new_layer_is_shrunk_only_for_large_inputs(width, classes):
    task = make_task(width, classes)
    for seed in range(10):
        model = task.initial(seed)
        assert AutoTune().prepare_head(model, make_settings(0, width)) is model
        shrunk = AutoTune().prepare_head(model, make_settings(1000, width)).arrays()
        assert 0 < np.abs(shrunk["weight"] @ np.full(width, 1000)).max() < 0.1
        np.testing.assert_array_equal(shrunk["bias"], model.arrays()["bias"])


@pytest.mark.parametrize("factor", [0.3, 1.3])
def test_other_weights_count_as_trained(factor):
    model = make_task().initial(0)
    model = replace(model, trainable_D=factor * model.trainable_D)
    assert AutoTune().prepare_head(model, {}) is model
    assert AutoTune().prepare_head(model, make_settings(1000)) is model


@pytest.mark.parametrize("key", ["clip_norm", "learning_rate"])
def test_a_value_in_the_plan_keeps_the_weights(key):
    model = make_task().initial(0)
    assert AutoTune(**{key: 1.0}).prepare_head(model, make_settings(1000)) is model


@pytest.mark.parametrize(
    ("round", "broadcast", "kept"), [(1, {}, 1), (2, make_settings(100), 0), (3, make_settings(100), 1)]
)
def test_a_site_shrinks_the_head_in_round_2_if_the_server_has_not(round, broadcast, kept):
    task = make_task()
    model = task.initial(0)
    trained = train_model(task, model, make_job(round, broadcast)).model
    np.testing.assert_allclose(trained.arrays()["weight"], kept * model.arrays()["weight"], atol=1e-3)


def test_shared_noise_refuses_a_head_that_the_server_has_not_shrunk():
    task = make_task()
    with pytest.raises(ConfigError, match="has not shrunk"):
        compute_clipped_sum(task, task.initial(0), make_job(2, make_settings(100), "shared"))
