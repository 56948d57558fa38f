"""Adapting leaves alone an output about which the site's records say nothing, and still fits the others."""

import numpy as np
import pytest
import torch
from foedus import PooledMetrics, Standardize, TorchTask
from foedus.client_sdk.adaptation.engine import adapt, open_learner
from foedus.client_sdk.training.conversion import view_module
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

EFFECTS = torch.tensor([[1.2, -0.8, 0, 0.5], [0, 1, 1, 0], [0.6, 0, 0, 1.2]])
BIASES = torch.tensor([-1, -1.5, -4.5])


def standard(net, batch):
    losses = functional.binary_cross_entropy_with_logits(net(batch[0]), batch[1], reduction="none")
    return (losses * (batch[1] >= 0)).sum() / (batch[1] >= 0).sum().clamp(min=1)


def written_out(net, batch):
    """Its last term is a mean over nothing at a site without those labels."""
    logits = net(batch[0])
    losses = functional.softplus(logits) - batch[1] * logits
    return sum(losses[batch[1][:, finding] >= 0, finding].mean() for finding in range(3))


class Skip(nn.Module):
    """Its head also sees the inputs, so a regression reaches only the head."""

    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(4, 4), nn.Linear(4, 3)

    def forward(self, features):
        return self.head(features + 0.01 * self.body(features).relu())


def make_study(kind, loss, num_labels, size=400):
    """Return a site's task, and a true model except that the first finding is more frequent at the site."""

    def build():
        hidden = [nn.Linear(4, 16), nn.ReLU()] if kind == "network" else []
        return Skip() if kind == "skip" else nn.Sequential(Standardize(4), *hidden, nn.Linear(16 if hidden else 4, 3))

    torch.manual_seed(0)
    features = 0.3 + torch.randn(size, 4)
    labels = torch.bernoulli((features @ EFFECTS.T + BIASES + torch.tensor([2, 0, 0])).sigmoid())
    labels[num_labels:, 2] = -1
    metrics = PooledMetrics(
        "multilabel", 3, predict=lambda net, batch: (net(batch[0]), batch[1].where(batch[1] >= 0, np.nan))
    )
    task = TorchTask(
        name="toy", model=build, loss=loss, metrics=metrics, train_data=lambda: TensorDataset(features, labels)
    )
    network = task.fresh().requires_grad_(False)
    head = [*network.children()][-1]
    if kind != "skip":
        network[0].foedus_scale[:] = torch.tensor([0, 1])
    if kind == "network":
        network[1].weight[:8], network[1].bias[:8] = torch.cat([torch.eye(4), -torch.eye(4)]), 0
    head.weight[:] = torch.cat([EFFECTS, -EFFECTS, torch.zeros(3, 8)], 1)[:, : head.in_features]
    head.bias[:] = BIASES
    return task, view_module(network.requires_grad_(), task.layout())


def measure_changes(task, federated, model):
    """Return the changes of the logits on new records."""
    features = 0.3 + torch.randn(1000, 4)
    before, after = (task.load_module(one).eval()(features).detach() for one in (federated, model))
    return after - before


@pytest.mark.parametrize(
    ("kind", "loss", "num_labels", "tolerance"),
    [
        ("linear", standard, 0, 1e-5),
        ("linear", standard, 3, 1e-5),
        ("linear", written_out, 0, 1e-5),
        ("network", standard, 0, 0.05),
        ("network", written_out, 0, 0.05),
        ("skip", standard, 0, 1e-5),
        ("skip", written_out, 0, 1e-5),
    ],
)
def test_a_finding_without_labels_keeps_its_risks(kind, loss, num_labels, tolerance):
    task, federated = make_study(kind, loss, num_labels)
    result = adapt(task, federated, max_trainings=4)
    for model in (result.model, result.models["recalibrated"]):
        changes = measure_changes(task, federated, model)
        assert changes[:, 2].abs().mean() < tolerance
        assert changes[:, 0].mean() == pytest.approx(2, abs=0.5)


def test_many_records_without_a_case_lower_its_risk():
    task, federated = make_study("linear", standard, 400)
    task.train_data().tensors[1][:, 2] = 0
    assert measure_changes(task, federated, adapt(task, federated).model)[:, 2].mean() < -1


@pytest.mark.parametrize("num_labels", [0, 1])
def test_one_label_shows_that_an_output_is_used(num_labels):
    task, federated = make_study("network", standard, num_labels, size=100)
    assert open_learner(task, federated).lacks_labels(federated) == (not num_labels)


def test_dead_units_are_no_outputs_without_labels():
    class Prototypes(nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.prototypes = nn.Linear(4, 8), nn.Parameter(torch.randn(8, 3))
            nn.init.constant_(self.body.bias[:2], -100)

        def forward(self, features):
            return self.body(features).relu() @ self.prototypes

    data = make_study("linear", standard, 50, size=50)[0].train_data
    task = TorchTask(name="toy", model=Prototypes, loss=standard, train_data=data)
    assert not open_learner(task, task.initial(0)).lacks_labels(task.initial(0))
