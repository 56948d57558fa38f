"""The regression under a task's own loss, against the coefficients that generated the records."""

import numpy as np
import pytest
import torch
from foedus import Standardize, TorchTask
from foedus.client_sdk.adaptation import recipe
from foedus.client_sdk.adaptation.engine import adapt, open_learner
from foedus.models.modelfile import Model
from torch import nn
from torch.nn import functional
from torch.nn.utils import prune
from torch.utils.data import TensorDataset

EFFECTS = torch.tensor([0.8, -0.5, 0.3, 0, 0])


def make_task(model, loss, *tensors):
    return TorchTask(name="toy", model=model, loss=loss, train_data=lambda: TensorDataset(*tensors))


def draw_features(size=500):
    torch.manual_seed(0)
    return torch.randn(size, 5)


def draw_survival(features):
    """Return days from a Weibull distribution with a shape of 2, and whether they end in an event."""
    days = (6 + features @ EFFECTS).exp() * torch.empty(len(features)).exponential_().sqrt()
    return days.clamp(max=700), (days < 700).float()


def weibull(net, batch):
    log_scale, log_shape = net(batch[0]).unbind(1)
    log_hazard = log_shape.exp() * (batch[1].log() - log_scale)
    return (log_hazard.exp() - batch[2] * (log_shape + log_hazard)).mean()


def cox(net, batch):
    order = batch[1].argsort(descending=True)
    risks, events = net(batch[0])[order, 0], batch[2][order]
    return ((risks.logcumsumexp(0) - risks) * events).sum() / events.sum()


def pinball(net, batch):
    errors = batch[1] - net(batch[0])[:, 0]
    return torch.maximum(0.8 * errors, -0.2 * errors).mean()


def poisson(net, batch):
    return functional.poisson_nll_loss(net(batch[0])[:, 0], batch[1])


def draw_costs(features):
    return (5e4 + 1e4 * (features @ EFFECTS + 0.5 * torch.randn(len(features))),)


def draw_counts(features):
    return (torch.poisson((1 + features @ EFFECTS).exp()),)


@pytest.fixture
def no_training(monkeypatch):
    monkeypatch.delattr(recipe, "_train")


@pytest.mark.usefixtures("no_training")
@pytest.mark.parametrize(
    ("loss", "draw", "factor", "bias"),
    [
        (weibull, draw_survival, 1, [6, np.log(2)]),
        (cox, draw_survival, -2, [None]),
        (pinball, draw_costs, 1e4, [5e4 + 0.8416 * 5e3]),
        (poisson, draw_counts, 1, [1]),
    ],
)
def test_the_regression_finds_the_true_coefficients(loss, draw, factor, bias):
    features = draw_features()
    task = make_task(lambda: nn.Linear(5, len(bias)), loss, features, *draw(features))
    arrays = adapt(task, task.initial(0)).model.arrays()
    assert arrays["weight"][0] / factor == pytest.approx(EFFECTS.numpy(), abs=0.12)
    if None not in bias:
        assert arrays["bias"] == pytest.approx(bias, abs=0.12 * factor)


@pytest.mark.usefixtures("no_training")
def test_a_survival_network_takes_the_regression():
    def build():
        return nn.Sequential(Standardize(5), nn.Linear(5, 16), nn.ReLU(), nn.Linear(16, 2))

    features = draw_features(250)
    task = make_task(build, weibull, 100 + 20 * features, *draw_survival(features))
    federated = task.initial(0).with_scale(np.tile(np.float32([100, 20]), 5))
    new = torch.randn(1000, 5)
    errors = task.load_module(adapt(task, federated).model)(100 + 20 * new)[:, 0] - (6 + new @ EFFECTS)
    assert errors.square().mean().sqrt() < 0.2


@pytest.mark.usefixtures("no_training")
def test_a_small_site_gains_from_a_true_federated_model():
    features = draw_features(40)
    task = make_task(lambda: nn.Linear(5, 2), weibull, features, *draw_survival(features))
    federated = Model.of(task.layout(), {"weight": [EFFECTS.tolist(), [0] * 5], "bias": [6, np.log(2)]})
    models = adapt(task, federated).models
    averaged, alone = (
        np.linalg.norm(models[one].trainable_D - federated.trainable_D) for one in ("fine-tuned", "alone")
    )
    assert averaged < 0.8 * alone


@pytest.mark.usefixtures("no_training")
@pytest.mark.parametrize("num_events", [0, 2])
def test_a_site_with_hardly_any_event_keeps_the_federations_model(num_events):
    events = 1.0 * (torch.arange(60) < num_events)
    task = make_task(lambda: nn.Linear(5, 2), weibull, draw_features(60), 100 - 50 * events, events)
    federated = Model.of(task.layout(), {"weight": [EFFECTS.tolist(), [0] * 5], "bias": [8, 0]})
    assert adapt(task, federated).model is federated


def test_targets_that_mostly_equal_their_median_still_teach():
    features = draw_features(200)
    targets = (features @ EFFECTS - 0.5).relu()
    task = make_task(
        lambda: nn.Sequential(nn.Linear(5, 8), nn.ReLU(), nn.Linear(8, 1)),
        lambda net, batch: functional.l1_loss(net(batch[0])[:, 0], batch[1]),
        features,
        targets,
    )
    network = task.load_module(adapt(task, task.initial(0), max_trainings=8).model)
    assert (network(features)[:, 0] - targets).abs().mean() < 0.7 * targets.mean()


def test_a_loss_that_runs_the_model_twice_is_left_to_training():
    def rank(net, batch):
        return functional.softplus(net(batch[0]) - net(batch[1])).mean()

    features = draw_features(100)
    task = make_task(lambda: nn.Linear(5, 1), rank, features, features + EFFECTS)
    result = adapt(task, task.initial(0), max_trainings=4)
    assert any(note.startswith("Further training") for note in result.comparison.notes)


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.scale, self.shape = nn.Linear(5, 4), nn.Linear(4, 1), nn.Linear(4, 1)

    def forward(self, features):
        hidden = self.body(features).relu()
        return torch.cat([self.scale(hidden), self.shape(hidden)], 1)


def test_a_regression_for_one_of_two_heads_does_not_replace_their_body():
    features = draw_features(50)
    task = make_task(TwoHeads, weibull, features, *draw_survival(features))
    assert open_learner(task, task.initial(0)).open_network(task.initial(0)) is None


@pytest.mark.parametrize(
    "build",
    [
        lambda: prune.remove(prune.l1_unstructured(nn.Linear(5, 2), "weight", 0.25), "weight"),
        lambda: nn.utils.spectral_norm(nn.Linear(5, 2)),
    ],
    ids=["pruned", "spectral norm"],
)
def test_a_head_may_list_its_bias_first(build):
    features = draw_features(300)
    labels = (features @ EFFECTS > 0).long()
    task = make_task(build, lambda net, batch: functional.cross_entropy(net(batch[0]), batch[1]), features, labels)
    network = task.load_module(adapt(task, task.initial(0), max_trainings=8).model)
    assert (network(features).argmax(1) == labels).float().mean() > 0.8
