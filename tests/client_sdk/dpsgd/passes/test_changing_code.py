"""A graph gives the gradients of plain autograd, and follows whatever the task's Python code changes."""

import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from foedus.client_sdk.dpsgd.graph.engine import GraphEngine
from foedus.client_sdk.dpsgd.loading.sampling import GRAPH
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.dpsgd.tracing.recording import get_recorder
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.plan import ExamplePrivacy
from observed_passes import observe_passes
from torch import nn
from torch.nn import functional
from torch.utils.data import default_collate

COUNT = 24
TERMS = DpSgdParameters(ExamplePrivacy(noise_multiplier=1e-9, clip_norm=0.5), 4 * COUNT, COUNT, 1, 1e-9)


@pytest.fixture
def checks(monkeypatch):
    """The graphs that have been compared with autograd."""
    checked, check = [], GraphEngine._find_obstacle
    monkeypatch.setattr(GraphEngine, "_find_obstacle", lambda *args: checked.append(args[1]) or check(*args))
    return checked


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


class Scaling(torch.autograd.Function):
    """Only its backward pass reads a value, as in gradient reversal."""

    @staticmethod
    def forward(ctx, values, settings):
        ctx.settings = settings
        return values.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad * ctx.settings.slope, None


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(ctx, values):
        return values

    @staticmethod
    def backward(ctx, grad):
        return -grad


def build_loss(settings):
    def loss(model, batch):
        values, labels = batch
        if values.max() > 50:
            values = values / 100
        scores = model(values) * model.scale / model.temperature * settings.table[0] * float(settings.shared)
        scores = scores * torch.from_numpy(settings.array) * torch.FloatTensor([settings.factor])
        scores = Scaling.apply(scores, settings) if settings.slope else scores
        scores = scores + settings.change(model[0](values))[:, :3]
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
    "backward pass": lambda _, settings: setattr(settings, "slope", -0.5),
    "hook of a weight": lambda method, _: method.module[0].weight.register_hook(torch.neg),
    "detached": lambda _, settings: setattr(settings, "change", torch.Tensor.detach),
    "reversed": lambda _, settings: setattr(settings, "change", Reversal.apply),
    "hook of a tensor": lambda _, settings: setattr(settings, "change", lambda h: h.register_hook(torch.neg) and h),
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
def test_a_graph_freezes_nothing(change):
    settings = SimpleNamespace(is_late=False, smoothing=0.0, table=np.ones(1), shared=torch.tensor(1.0))
    settings.array, settings.factor, settings.slope = np.ones(1, np.float32), 1.0, float(change == "backward pass")
    settings.change = lambda hidden: hidden
    method = start(build_loss(settings))
    before = take_step(method, 0)
    torch.testing.assert_close(before, sum_alone(method), atol=1e-5, rtol=0)
    CHANGES[change](method, settings)
    with observe_passes() as passes:
        after = take_step(method, 1)
    assert passes.paths == {GRAPH}
    torch.testing.assert_close(after, sum_alone(method), atol=1e-5, rtol=0)
    assert (after - before).norm() > 0.01


def classify(model, batch):
    return functional.cross_entropy(model(batch[0]) / model.temperature, batch[1])


@pytest.mark.parametrize("change", ["attribute", "buffer", "new buffer", "hook", "argument", "hook of a weight"])
def test_a_comparison_of_calls_misses_no_change(change):
    def loss(model, batch):
        is_traced.append(get_recorder() is not None)
        scores = model(batch[0]) * model.scale / model.temperature
        return functional.cross_entropy(scores, batch[1], label_smoothing=settings.smoothing)

    settings, is_traced = SimpleNamespace(smoothing=0.0), []
    method = start(loss)
    take_step(method, 0)
    is_traced.clear()
    before = take_step(method, 1)
    assert is_traced == [False]
    CHANGES[change](method, settings)
    after = take_step(method, 2)
    torch.testing.assert_close(after, sum_alone(method), atol=1e-5, rtol=0)
    assert (after - before).norm() > 0.01


def test_an_annealed_number_needs_no_new_check(checks):
    method = start(classify)
    for step in range(3):
        method.module.temperature = 1 / (1 + step)
        torch.testing.assert_close(take_step(method, step), sum_alone(method), atol=1e-5, rtol=0)
    assert len(checks) == 1


def test_dropout_masks_follow_from_the_step():
    method = start(classify, dropout=0.5)
    sums = [take_step(method, step) for step in (0, 1, 0)]
    assert (sums[1] - sums[0]).norm() > 0.1
    torch.testing.assert_close(sums[2], sums[0], atol=1e-5, rtol=0)


def test_a_later_round_uses_the_checked_graph_with_its_own_model(checks):
    plans = {}
    take_step(start(classify, plans=plans), 0)
    second = start(classify, plans=plans)
    second.module[3].weight.data.mul_(-2)
    torch.testing.assert_close(take_step(second, 0), sum_alone(second), atol=1e-5, rtol=0)
    assert len(checks) == 1


def test_a_table_that_the_task_caches_outside_the_model_is_computed_in_full():
    tables = {}

    def loss(model, batch):
        if not tables:
            tables[0] = torch.arange(5.0).cos()
        return classify(model, (batch[0] * tables[0], batch[1]))

    method = start(loss)
    with observe_passes() as passes:
        torch.testing.assert_close(take_step(method, 0), sum_alone(method), atol=1e-5, rtol=0)
    assert passes.paths == {GRAPH}
    assert torch.equal(tables[0], torch.arange(5.0).cos())


def test_a_forward_pass_that_replaces_a_weight_leaves_the_model_unchanged():
    def loss(model, batch):
        model[0].weight.data = model[0].weight.data.renorm(2, 0, 100.0)
        return classify(model, batch)

    method = start(loss)
    before = method.module[0].weight.detach().clone()
    for step in range(2):
        torch.testing.assert_close(take_step(method, step), sum_alone(method), atol=1e-5, rtol=0)
    assert torch.equal(method.module[0].weight, before)


def test_a_record_of_another_length_leaves_the_task_s_own_cache_intact():
    cache = SimpleNamespace(length=0)

    def loss(model, batch):
        positions = torch.arange(batch[0].shape[1])
        if cache.length != len(positions):
            cache.length = len(positions)
            cache.table = positions.cos()
        return classify(model, ((batch[0] * cache.table)[:, :5], batch[1]))

    method = start(loss)
    method.data.examples[COUNT] = torch.ones(7), 0
    for step in range(3):
        method.differentiate(2 * step, np.array([0, 1, COUNT]))
        found = take_step(method, 2 * step + 1)
        cache.length = 0
        torch.testing.assert_close(found, sum_alone(method), atol=1e-5, rtol=0)


def test_a_constructor_that_reads_the_example_gives_its_own_values():
    def loss(model, batch):
        counts = (batch[0] > -1).sum(1)  # the same for all synthetic examples
        return classify(model, (batch[0] / torch.FloatTensor(list(counts)), batch[1]))

    method = start(loss)
    torch.testing.assert_close(take_step(method, 0), sum_alone(method), atol=1e-5, rtol=0)
