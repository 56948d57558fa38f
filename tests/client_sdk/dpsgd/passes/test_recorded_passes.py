"""A replayed pass gives the gradients of plain autograd, and follows whatever the task's Python code changes."""

import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from foedus.client_sdk.dpsgd.passes.replay import Replayer
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.plan import ExamplePrivacy
from torch import nn
from torch.nn import functional
from torch.utils.data import default_collate

COUNT, WARM_UP = 24, 7
TERMS = DpSgdParameters(ExamplePrivacy(noise_multiplier=1e-9, clip_norm=0.5), 4 * COUNT, COUNT, 1, 1e-9)


@pytest.fixture
def replays(monkeypatch):
    """Whether each pass was replayed."""
    outcomes, replay = [], Replayer.replay

    def note(replayer, part):
        outcomes.append(False)
        gradients = replay(replayer, part)
        outcomes[-1] = gradients is not None
        return gradients

    monkeypatch.setattr(Replayer, "replay", note)
    return outcomes


def start(loss, dropout=0.0, plans=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Dropout(dropout), nn.Linear(8, 3))
    model.register_buffer("scale", torch.tensor(1.0))
    model.temperature = 1.0
    records = [(torch.randn(5), number % 3) for number in range(4 * COUNT)]
    data = Batches(records, COUNT, default_collate, CPU)
    return DpSgd(model, data, loss, None, TERMS, GraphClipper(model), plans={} if plans is None else plans)


def take_step(method, step):
    method.differentiate(step, np.arange(COUNT))
    return COUNT * torch.cat([one.grad.flatten() for one in method.module.parameters()])


def sum_alone(method):
    total = 0
    for record in method.data.examples[:COUNT]:
        try:
            loss = method.loss(method.module, default_collate([record]))
        except IndexError:
            continue
        gradient = torch.cat([one.flatten() for one in torch.autograd.grad(loss, method.module.parameters())])
        if gradient.isfinite().all():
            total = total + gradient * min(1, 0.5 / gradient.norm())
    return total


def build_loss(settings):
    def loss(model, batch):
        values, labels = batch
        if values.max() > 50:
            values = values / 100
        scores = model(values) * model.scale / model.temperature * settings.table[0] * float(settings.shared)
        scores = scores * torch.from_numpy(settings.array) * torch.FloatTensor([settings.factor])
        if settings.is_late:
            scores = scores.flip(1)
        return functional.cross_entropy(scores, labels, label_smoothing=settings.smoothing)

    return loss


def set_record(method, values, label):
    method.data.examples[3] = values, label


CHANGES = {
    "weights": lambda method, _: method.module[0].weight.data.mul_(3),
    "attribute": lambda method, _: setattr(method.module, "temperature", 0.2),
    "buffer": lambda method, _: method.module.scale.fill_(4),
    "new buffer": lambda method, _: setattr(method.module, "scale", torch.tensor(4.0)),
    "hook": lambda method, _: method.module[1].register_forward_hook(lambda _m, _i, output: -output),
    "argument": lambda _, settings: setattr(settings, "smoothing", 0.5),
    "branch": lambda _, settings: setattr(settings, "is_late", True),
    "array": lambda _, settings: settings.table.fill(3),
    "tensor from an array": lambda _, settings: settings.array.fill(3),
    "tensor from a list": lambda _, settings: setattr(settings, "factor", 3.0),
    "number of a tensor": lambda _, settings: settings.shared.fill_(3),
    "record on a branch": lambda method, _: set_record(method, torch.full((5,), 70.0), 0),
    "record with a bad label": lambda method, _: set_record(method, torch.ones(5), 7),
    "record with nan": lambda method, _: set_record(method, torch.full((5,), math.nan), 0),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_replay_freezes_nothing(replays, change):
    settings = SimpleNamespace(is_late=False, smoothing=0.0, table=np.ones(1), shared=torch.tensor(1.0))
    settings.array, settings.factor = np.ones(1, np.float32), 1.0
    method = start(build_loss(settings))
    before = [take_step(method, step) for step in range(WARM_UP)][-1]
    assert replays[-1]
    torch.testing.assert_close(before, sum_alone(method), atol=1e-5, rtol=0)
    CHANGES[change](method, settings)
    after = take_step(method, WARM_UP)
    torch.testing.assert_close(after, sum_alone(method), atol=1e-5, rtol=0)
    assert (after - before).norm() > 0.01


def classify(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def test_a_replay_draws_the_dropout_masks_of_an_ordinary_pass(replays):
    method = start(classify, dropout=0.5)
    sums = [take_step(method, step) for step in range(WARM_UP + 1)]
    assert (replays[0], replays[-1]) == (False, True)
    assert (sums[-1] - sums[-2]).norm() > 0.1
    torch.testing.assert_close(take_step(method, 0), sums[0], atol=1e-5, rtol=0)


def test_a_later_round_replays_at_once_with_its_own_model(replays):
    plans = {}
    first = start(classify, plans=plans)
    for step in range(WARM_UP):
        take_step(first, step)
    second = start(classify, plans=plans)
    second.module[3].weight.data.mul_(-2)
    replays.clear()
    torch.testing.assert_close(take_step(second, 0), sum_alone(second), atol=1e-5, rtol=0)
    assert replays == [True] * len(replays)


def test_a_function_that_runs_once_per_example_is_not_replayed(replays):
    method = start(lambda model, batch: classify(model, batch) * (1 + batch[0].unique()[0].abs()))
    sums = [take_step(method, step) for step in range(WARM_UP)]
    assert not any(replays)
    torch.testing.assert_close(sums[-1], sum_alone(method), atol=1e-5, rtol=0)
