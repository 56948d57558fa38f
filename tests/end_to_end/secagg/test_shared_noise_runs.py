"""DP-SGD with shared noise in real federations."""

import re
from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus import TorchTask
from foedus.client_sdk.losses import ClassificationLoss
from foedus.errors import RoundFailed
from torch import nn
from torch.utils.data import TensorDataset

pytestmark = pytest.mark.slow

SIZES = (7, 15, 30, 60, 120)
INPUTS = 3 * torch.randn(sum(SIZES), 6, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] + INPUTS[:, 1] > 1).long()
PARTS = np.split(np.arange(sum(SIZES)), np.cumsum(SIZES)[:-1])


def build_model():
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 2))
    model[1].running_mean.fill_(0.25)
    return model


def compute_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def make_task(**options):
    defaults = {"model": build_model, "loss": compute_loss, "train_data": lambda: TensorDataset(INPUTS, LABELS)}
    return TorchTask(name="shared", **defaults | options)


def make_plan(**keys):
    return {
        "name": "shared",
        "task": "shared",
        "rounds": 3,
        "protection": "masks",
        "training": {"steps": 1, "batch_size": 1000, "learning_rate": 0.5},
        "privacy": {"unit": "example", "noise": "shared", "target_epsilon": 8.0},
        "evaluation": {"every": 0},
    } | keys


def descend_on_pooled_data(initial, units, rates, clip_norm, weight_decay=0.0):
    """Take full-batch steps on the clipped gradients of ``units``, with PyTorch alone."""
    model = build_model().eval()
    nn.utils.vector_to_parameters(torch.tensor(initial.trainable_D), model.parameters())
    for rate in rates:
        weights, gradients = nn.utils.parameters_to_vector(model.parameters()).detach(), []
        for rows in units:
            parts = torch.autograd.grad(compute_loss(model, (INPUTS[rows], LABELS[rows])), list(model.parameters()))
            gradient = torch.cat([part.flatten() for part in parts])
            gradients.append(gradient * min(1.0, clip_norm / gradient.norm()))
        step = torch.stack(gradients).mean(0) + weight_decay * weights
        nn.utils.vector_to_parameters(weights - rate * step, model.parameters())
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def test_unequal_sites_take_the_steps_of_their_pooled_data():
    task = make_task()
    training = {"steps": 1, "batch_size": 1000, "learning_rate": 0.6, "weight_decay": 0.1}
    plan = make_plan(
        training=training | {"schedule": "linear", "schedule_span": "run"},
        privacy={"unit": "example", "noise": "shared", "noise_multiplier": 1e-4, "clip_norm": 0.7},
    )
    history, initial = foedus.simulate(task, plan, sites=PARTS), task.initial(0)
    expected = descend_on_pooled_data(initial, np.arange(sum(SIZES))[:, None], (0.6, 0.4, 0.2), 0.7, 0.1)
    np.testing.assert_allclose(history.model.trainable_D, expected, atol=1e-5)
    np.testing.assert_array_equal(history.model.buffers_B, initial.buffers_B)


def test_a_person_is_clipped_as_one_unit():
    people = torch.arange(sum(SIZES)) // 4
    parts = np.split(np.arange(sum(SIZES)), [8, 24, 56, 112])  # nobody has records at two sites
    task = make_task(train_data=lambda: TensorDataset(INPUTS, LABELS, people), person=2)
    privacy = {"unit": "example", "noise": "shared", "noise_multiplier": 1e-4, "clip_norm": 0.7}
    history = foedus.simulate(task, make_plan(rounds=2, privacy=privacy), sites=parts)
    expected = descend_on_pooled_data(task.initial(0), np.arange(sum(SIZES)).reshape(-1, 4), (0.5, 0.5), 0.7)
    np.testing.assert_allclose(history.model.trainable_D, expected, atol=2e-5)
    assert "per person if secure aggregation holds" in history.privacy


def test_automatic_settings_fit_features_of_any_scale_within_the_target():
    """The features are far from centred, so a step that is not corrected for their mean would ruin the model."""
    noise = torch.randn(3000, 6, generator=torch.Generator().manual_seed(1))
    inputs, labels = 300 + 50 * noise, (noise[:, 0] + noise[:, 1] > 0.5).long()
    task = make_task(
        model=lambda: nn.Sequential(nn.Linear(6, 2)),
        loss=ClassificationLoss(),
        train_data=lambda: TensorDataset(inputs, labels),
    )
    initial = task.initial(0)
    initial = replace(initial, trainable_D=np.zeros_like(initial.trainable_D))
    plan = make_plan(rounds=21, privacy={"tune": "auto", "noise": "shared", "target_epsilon": 1.0})
    plan["training"] = {"batch_size": 3000}  # the accountant is much faster without sampling
    history = foedus.simulate(task, plan, sites=np.split(np.arange(3000), [200, 1000]), model=initial)
    arrays = history.model.arrays()
    assert np.mean((inputs.numpy() @ arrays["0.weight"].T + arrays["0.bias"]).argmax(1) == labels.numpy()) > 0.93
    assert 0.99 < float(re.search(r"ε = ([\d.]+)", history.privacy)[1]) <= 1.0
    assert not {"algorithm_warning", "shared_noise_few_steps"} & {notice.code for notice in history.notices}


def test_a_task_with_its_own_optimizer_is_refused():
    task = make_task(optimizer=lambda parameters, _: torch.optim.Adam(parameters.values()))
    with pytest.raises(RoundFailed, match="has its own optimizer"):
        foedus.simulate(task, make_plan(), sites=PARTS)
