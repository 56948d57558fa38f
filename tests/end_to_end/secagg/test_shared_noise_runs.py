"""DP-SGD with shared noise in real federations."""

import foedus
import numpy as np
import pytest
import torch
from foedus import TorchTask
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
