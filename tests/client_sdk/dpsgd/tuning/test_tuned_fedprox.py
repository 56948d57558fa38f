"""FedProx with automatic DP-SGD settings matches a plain PyTorch loop."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from cluster_tuning_cases import make_job, make_task
from foedus.models.structure import find_structure
from foedus.plan import LocalTraining
from torch.nn.functional import cross_entropy

STEPS = 5
CLIP_NORM = 100.0  # no gradient is this long
RATES = (0.02, 0.3, 0.1)  # of the body, the head's weight and its bias
CENTRES = (3.0, 0.2)  # of the inputs of the two layers


def train(*, is_relative=True, **keys):
    task = make_task("shallow")
    job = make_job(task, 2)
    pairs = [[CLIP_NORM, CLIP_NORM * rate] for rate in RATES]
    layers = find_structure(task.layout()).layers
    centres = [np.full(layer.width, CENTRES[layer.weight == "2.weight"]) for layer in layers]
    settings = np.concatenate([*pairs, *centres]).astype(np.float32)
    privacy = job.privacy.with_tuned("proximal_scale") if is_relative else job.privacy
    job = replace(job, training=LocalTraining(steps=STEPS, **keys), privacy=privacy, broadcast={"settings": settings})
    return task.train_privately(task.initial(1), job).model.trainable_D


def train_reference(pull, momentum=0.0):
    """Run SGD on a network with centred inputs, whose loss has a proximal term of pull / rate for each tensor."""
    task = make_task("shallow")
    inputs, labels = task.train_data().tensors
    w1, b1, w2, b2 = weights = [torch.tensor(one) for one in task.initial(1).arrays().values()]
    b1 += CENTRES[0] * w1.sum(1)
    b2 += CENTRES[1] * w2.sum(1)
    rates = (RATES[0], *RATES)
    groups = [
        {"anchor": w.clone(), "params": w.requires_grad_(), "lr": lr} for w, lr in zip(weights, rates, strict=True)
    ]
    optimizer = torch.optim.SGD(groups, momentum=momentum)
    for _ in range(STEPS):
        hidden = torch.tanh((inputs - CENTRES[0]) @ w1.T + b1)
        loss = cross_entropy((hidden - CENTRES[1]) @ w2.T + b2, labels)
        for group in optimizer.param_groups:
            loss = loss + pull / group["lr"] / 2 * (group["params"][0] - group["anchor"]).square().sum()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    parts = [w1.flatten(), b1 - CENTRES[0] * w1.sum(1), w2.flatten(), b2 - CENTRES[1] * w2.sum(1)]
    return torch.cat(parts).detach().numpy()


@pytest.mark.parametrize("mu", [0.01, 0.1, 1.0, 10.0, 1000.0])
def test_mu_is_relative_to_each_tensors_learning_rate(mu):
    found = train(proximal_mu=mu)
    np.testing.assert_allclose(found, train_reference(mu / (STEPS + mu)), atol=1e-5)
    assert np.abs(found - train_reference(0.0)).max() > 1e-4


def test_momentum_counts_as_a_longer_round():
    length = STEPS * np.sqrt(np.mean(np.square([1, 1.5, 1.75, 1.875, 1.9375])))
    np.testing.assert_allclose(train(proximal_mu=1.0, momentum=0.5), train_reference(1 / (length + 1), 0.5), atol=1e-5)


def test_weight_decay_and_gradient_clipping_keep_their_effect():
    keys = {"weight_decay": 0.1, "max_gradient_norm": 0.05}
    np.testing.assert_allclose(train(proximal_mu=1e-9, **keys), train(is_relative=False, **keys), atol=1e-5)


def test_a_stored_run_keeps_the_term_at_the_heads_learning_rate():
    np.testing.assert_allclose(train(is_relative=False, proximal_mu=1.0), train_reference(RATES[1]), atol=1e-5)
