"""State that derives from the weights follows them under DP-SGD, or the task is refused."""

import copy
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from foedus import TorchTask, TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.client_sdk.training.conversion import module_to_model
from foedus.errors import CannotLearn, ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations, parametrize, prune
from torch.utils.data import TensorDataset

X, Y = torch.randn(6, 7, generator=torch.Generator().manual_seed(0)).split([4, 3], 1)
PLAIN = TrainingJob(
    run="r", round=1, site="s", seed=0, training=LocalTraining(steps=4, batch_size=6, learning_rate=0.5)
)
PRIVATE = replace(PLAIN, privacy=ExamplePrivacy(noise_multiplier=1e-9, clip_norm=1000.0))


def chained(layer):
    return parametrizations.spectral_norm(parametrizations.weight_norm(layer))


SPECTRAL = [nn.utils.spectral_norm, parametrizations.spectral_norm]
OTHERS = [
    parametrizations.weight_norm,
    nn.utils.weight_norm,
    parametrizations.orthogonal,
    partial(prune.l1_unstructured, name="weight", amount=0.3),
]


def losses(model, batch):
    return (model(batch[0]) - batch[1]).square().mean(1)


def make_task(wrap, targets=Y, **keys):
    return TorchTask(
        name="t",
        model=lambda: nn.Sequential(wrap(nn.Linear(4, 3))),
        loss=lambda *args: losses(*args).mean(),
        train_data=lambda: TensorDataset(X, targets),
        **keys,
    )


def train_by_hand(task, *, warm_up):
    module = task.fresh()
    module.load_state_dict({name: torch.tensor(values) for name, values in task.initial(0).arrays().items()})
    optimizer = torch.optim.SGD(module.parameters(), 0.5)
    for _ in range(4):
        for _ in range(warm_up):  # each pass is one power iteration
            module(X)
        optimizer.zero_grad()
        losses(module, (X, Y)).mean().backward()
        optimizer.step()
    return module_to_model(module, task.layout())


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("example_losses", [pytest.param(None, marks=pytest.mark.slow), losses])
@pytest.mark.parametrize("wrap", [*SPECTRAL, chained, *OTHERS])
def test_private_steps_equal_a_plain_loop(wrap, example_losses):
    task = make_task(wrap, example_losses=example_losses)
    trained = train_model(task, task.initial(0), PRIVATE).model
    np.testing.assert_allclose(trained.trainable_D, train_by_hand(task, warm_up=50).trainable_D, atol=2e-3)


@pytest.mark.parametrize("wrap", SPECTRAL)
def test_training_without_privacy_equals_a_plain_loop(wrap):
    task = make_task(wrap)
    trained, expected = train_model(task, task.initial(0), PLAIN).model, train_by_hand(task, warm_up=0)
    np.testing.assert_allclose(trained.trainable_D, expected.trainable_D, atol=1e-5)
    np.testing.assert_allclose(trained.buffers_B, expected.buffers_B, atol=1e-5)


@pytest.mark.parametrize("wrap", SPECTRAL)
def test_uploaded_vectors_depend_only_on_the_received_weights(wrap):
    task = make_task(wrap)
    received = replace(task.initial(0), trainable_D=task.initial(1).trainable_D)
    first, second = (train_model(make_task(wrap, y), received, PRIVATE).model for y in (Y, -Y))
    np.testing.assert_array_equal(first.buffers_B, second.buffers_B)
    weight = next(values for values in received.arrays().values() if values.ndim == 2)
    assert first.buffers_B[:3] @ weight @ first.buffers_B[3:] == pytest.approx(np.linalg.norm(weight, 2), rel=1e-3)


@pytest.mark.parametrize("wrap", SPECTRAL)
def test_stored_vectors_are_loaded_unchanged(wrap):
    task = make_task(wrap)
    stored = replace(task.initial(0), buffers_B=task.initial(1).buffers_B / 2)
    np.testing.assert_array_equal(module_to_model(task.load_module(stored), task.layout()).buffers_B, stored.buffers_B)


def test_shared_noise_is_refused_only_where_it_would_ruin_the_weight():
    privacy = ExamplePrivacy(noise_multiplier=1.0, clip_norm=1.0, noise="shared")
    job = replace(PLAIN, training=LocalTraining(steps=1, batch_size=6), privacy=privacy)
    with pytest.raises(ConfigError, match="orthogonal"):
        make_task(parametrizations.orthogonal).private_terms(job)
    for wrap in SPECTRAL:
        with pytest.raises(ConfigError, match="spectral_norm"):
            make_task(wrap).private_terms(job)
        frozen = make_task(lambda layer, wrap=wrap: nn.Sequential(wrap(layer).requires_grad_(False), nn.Linear(3, 3)))
        assert frozen.private_terms(job).steps == 1
    assert make_task(partial(parametrizations.orthogonal, orthogonal_map="cayley")).private_terms(job).steps == 1


class OwnNorm(nn.Module):
    def __init__(self, *, always):
        super().__init__()
        self.always = always
        self.register_buffer("u", torch.ones(3))
        self.register_buffer("v", torch.ones(4))

    def forward(self, weight):
        if self.training or self.always:
            self.v = functional.normalize(self.u @ weight.detach(), dim=0)
            self.u = functional.normalize(weight.detach() @ self.v, dim=0)
        return weight / (self.u @ weight @ self.v)


def with_own_norm(layer, *, always=True):
    return parametrize.register_parametrization(layer, "weight", OwnNorm(always=always))


class Counting(nn.Sequential):
    """Differs between the modes, and writes a buffer that has no effect."""

    def __init__(self, layer):
        super().__init__(layer, nn.Dropout(), nn.BatchNorm1d(3))
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        self.calls += 1
        return super().forward(x) * (1 + self.training)


class Remembering(nn.Sequential):
    """Carries state from one call to the next in both modes."""

    last = 0

    def forward(self, x):
        previous, self.last = self.last, x.sum()
        return super().forward(x) + previous


def test_a_buffer_that_evaluation_would_find_stale_is_refused():
    with pytest.raises(CannotLearn, match="evaluation depends on state"):
        make_task(partial(with_own_norm, always=False)).private_terms(PRIVATE)


@pytest.mark.parametrize("wrap", [with_own_norm, Counting, Remembering])
def test_writes_that_evaluation_does_not_need_are_accepted(wrap):
    assert make_task(wrap).private_terms(PRIVATE).steps == 4


class Averaged(nn.Module):
    """Keeps a moving average of its weights, and predicts with it unless it only ``monitors``."""

    def __init__(self, layer, monitors=False):
        super().__init__()
        self.layer, self.average, self.monitors = layer, copy.deepcopy(layer).requires_grad_(False), monitors

    def forward(self, x):
        if self.training:
            for slow, fast in zip(self.average.parameters(), self.layer.parameters(), strict=True):
                slow.data.lerp_(fast.data, 0.01)
        return (self.layer if self.training or self.monitors else self.average)(x)


def test_a_moving_average_of_the_weights_is_refused_if_evaluation_reads_it():
    with pytest.raises(CannotLearn, match="evaluation depends on state"):
        make_task(Averaged).private_terms(PRIVATE)
    assert make_task(partial(Averaged, monitors=True)).private_terms(PRIVATE).steps == 4


class Penalised(nn.Sequential):
    """Keeps an auxiliary loss for the task to add, as the router of a mixture of experts does."""

    penalty = 0.0

    def __init__(self, layer):
        super().__init__(layer)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        logits = super().forward(x)
        if self.training:
            self.calls += 1
            self.penalty = logits.logsumexp(1).square().mean()
        return logits


def test_an_auxiliary_loss_of_the_training_pass_is_accepted():
    task = replace(make_task(Penalised), loss=lambda model, batch: losses(model, batch).mean() + model[0].penalty)
    assert task.private_terms(PRIVATE).steps == 4


class RunningNorm(nn.Module):
    """Normalises by its input in training, and by moving averages in evaluation unless it only monitors them."""

    def __init__(self, momentum, *, monitors=False):
        super().__init__()
        self.momentum, self.monitors = momentum, monitors
        self.register_buffer("mean", torch.zeros(()))
        self.register_buffer("variance", torch.ones(()))

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.detach().mean(), self.momentum)
            self.variance.lerp_(x.detach().var(), self.momentum)
        if self.training or self.monitors:
            return (x - x.mean()) / x.var(correction=0).add(1e-5).sqrt()
        return (x - self.mean) / self.variance.add(1e-5).sqrt()


def make_normalised_task(norm):
    return make_task(lambda layer: nn.Sequential(layer, nn.Linear(3, 64), norm(), nn.Linear(64, 3)))


@pytest.mark.parametrize("momentum", [0.1, 0.001])
def test_running_statistics_that_evaluation_would_find_stale_are_refused(momentum):
    with pytest.raises(CannotLearn, match="evaluation depends on state") as refusal:
        make_normalised_task(partial(RunningNorm, momentum)).private_terms(PRIVATE)
    assert "GroupNorm" in refusal.value.hint


@pytest.mark.parametrize("norm", [partial(RunningNorm, 0.1, monitors=True), partial(nn.GroupNorm, 1, 64)])
def test_normalisation_without_stale_statistics_is_accepted(norm):
    assert make_normalised_task(norm).private_terms(PRIVATE).steps == 4
