"""A listed function runs on a group only with arguments for which ``vmap`` and the kernels keep examples apart."""

import math
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from foedus.client_sdk.dpsgd.gradients.fallback import watch_loops
from foedus.client_sdk.dpsgd.gradients.products import mixes_rows
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, GraphClipper
from foedus.client_sdk.dpsgd.vmap.allow_list import LISTED
from foedus.client_sdk.dpsgd.vmap.group import get_mapping_group, open_group
from foedus.client_sdk.dpsgd.vmap.operations import MappedOperations
from foedus.client_sdk.dpsgd.vmap.recurrent import RecurrentLayers
from foedus.client_sdk.tasks.mapped_evaluation import EvaluationPasses, MappedEvaluation
from foedus.client_sdk.training.loading import CPU, Batches
from observed_passes import observe_passes, skip_trials
from torch import nn
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import default_collate

TABLE = torch.arange(20.0).reshape(5, 4)


def run_mapped(function, *stacks):
    def compute(example):
        with MappedOperations(group):
            return function(*example)

    with open_group(len(stacks[0])) as group:
        return group.map(compute, stacks)


def run_each(function, *stacks):
    return torch.stack([function(*example) for example in zip(*stacks, strict=True)])


@pytest.mark.parametrize(
    ("function", "values"),
    [
        (lambda x: x.roll(1), torch.arange(6.0)),
        (lambda x: x.roll(1), torch.arange(6) % 3 == 0),
        (lambda x: TABLE.index_select(0, x), torch.arange(5)),
        (lambda x: x.any(dim=()), torch.eye(4).bool()),
    ],
)
def test_an_unusual_rank_gives_the_result_of_one_example(function, values):
    torch.testing.assert_close(run_mapped(function, values), run_each(function, values))


def test_a_call_that_pytorch_rejects_for_one_example_raises():
    with pytest.raises(RuntimeError, match="at least 2 dimensions"):
        run_mapped(torch.tril, torch.ones(4, 4))


@pytest.mark.parametrize(
    "function",
    [
        nn.Linear(4, 2),
        nn.Conv1d(3, 2, 2),
        lambda x: functional.cross_entropy(x[None].bfloat16(), torch.tensor([[0, 1, 2, 0]])),
    ],
)
def test_autocast_has_its_usual_effect_on_a_whole_group(function):
    values = torch.randn(5, 3, 4)
    with torch.autocast("cpu"), watch_loops() as looped:
        torch.testing.assert_close(run_mapped(function, values), run_each(function, values), atol=0.02, rtol=0.02)
    assert not looped


@pytest.fixture
def add_function(monkeypatch):
    """List a function that doubles one example, with ``rule`` for a stack. Return it and the shapes that it got."""

    def add(rule):
        shapes = []

        def double(x):
            if torch.overrides.has_torch_function((x,)):
                return torch.overrides.handle_torch_function(double, (x,), x)
            group = get_mapping_group()
            if group is None:
                return 2 * x
            with group.suspend():
                shapes.append((group.size, *x.shape))
                return group.wrap(rule(group.unwrap(x)))

        monkeypatch.setitem(LISTED, double, "double")
        return double, shapes

    return add


FAULTS = {
    "value": lambda x: 2.1 * x,
    "shape": lambda x: 2 * x[:, None],
    "dtype": lambda x: 2 * x.double(),
    "gradient": lambda x: x + x.detach(),
    "last bits": lambda x: 2 * x + 1e-5 * x.roll(1, 0).nan_to_num(0.5),
    "NaN": lambda x: 2 * x + 0 * x.detach().roll(1, 0),
    "NaN in the gradient": lambda x: 2 * x + 0 * (x - x.detach()).nan_to_num().roll(1, 0),
    "group of one": lambda x: 2 * x + (len(x) == 1),
    "write": lambda x: x.mul_(2).clone(),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_rule_never_gets_the_records(add_function, fault):
    double, shapes = add_function(FAULTS[fault])
    values = torch.randn(7, 3, requires_grad=True)
    torch.testing.assert_close(run_mapped(double, values.clone()), 2 * values)
    assert (7, 3) not in shapes


def test_neither_the_group_s_size_nor_a_new_length_repeats_the_check(add_function):
    double, shapes = add_function(lambda x: 2 * x)
    run_mapped(double, torch.ones(2, 1000, 64))
    assert max(map(math.prod, shapes[:-1])) < 1000
    shapes.clear()
    others = [(size, length, 64) for size, length in zip(range(1, 30), range(100, 129), strict=True)]
    for shape in others:
        run_mapped(double, torch.ones(shape))
    assert shapes == others


@pytest.mark.parametrize("order", [(1, 3), (3, 1)])
def test_a_failed_call_does_not_decide_for_another_shape(add_function, order):
    double, shapes = add_function(lambda x: 2 * x + (x.shape[1] == 1))
    for length in order:
        run_mapped(double, torch.full((7, length), math.nan))
    assert [shape for shape in shapes if shape[0] == 7] == [(7, 3)]


def test_the_check_draws_none_of_the_task_s_random_numbers():
    before = torch.get_rng_state()
    run_mapped(lambda x: functional.dropout(x, 0.3, training=False).erfinv(), torch.zeros(2, 1, 3, 1, 2))
    assert torch.equal(torch.get_rng_state(), before)


def test_a_lack_of_memory_is_not_remembered(add_function):
    errors = [torch.OutOfMemoryError("out of memory")]

    def rule(x):
        if errors:
            raise errors.pop()
        return 2 * x

    double, shapes = add_function(rule)
    with pytest.raises(torch.OutOfMemoryError):
        run_mapped(double, torch.ones(7, 3))
    run_mapped(double, torch.ones(7, 3))
    assert shapes[-1] == (7, 3)


class LeakingProducts(TorchDispatchMode):
    """Imitates a bfloat16 kernel that multiplies the next row by zero."""

    @classmethod
    def _should_skip_dynamo(cls):
        return False

    def __torch_dispatch__(self, func, _types, args=(), kwargs=None):
        with torch._C.DisableTorchFunction():
            result = func(*args, **(kwargs or {}))
            if func.overloadpacket.__name__ in ("mm", "addmm", "addmm_") and result.dtype == torch.bfloat16:
                result[:-1] += 0 * args[-2][1:, :1]
            return result


@pytest.fixture
def leaking_products():
    mixes_rows.cache_clear()
    with LeakingProducts():
        yield
    mixes_rows.cache_clear()


class Network(nn.Module):
    """Has a layer with a rule, a frozen one, and one that is recurrent if ``is_recurrent``."""

    def __init__(self, is_recurrent):
        super().__init__()
        self.first, self.frozen = nn.Linear(6, 5), nn.Linear(5, 5).requires_grad_(False)
        self.rnn, self.head = nn.GRU(5, 5, batch_first=True) if is_recurrent else None, nn.Linear(5, 1)

    def forward(self, x):
        hidden = self.frozen(self.first(x).tanh())
        if self.rnn is not None:
            hidden = self.rnn(hidden)[0]
        return self.head(hidden).float().square().sum((1, 2))


@pytest.mark.parametrize("path", ["vmap", "batched", "evaluation"])
@pytest.mark.parametrize("kind", ["autocast", "weights", "recurrent"])
def test_nan_stays_in_its_example_although_the_kernel_reads_the_next_row(leaking_products, path, kind):
    dtype = torch.float32 if kind == "autocast" else torch.bfloat16
    model, values = Network(kind == "recurrent").to(dtype), torch.randn(5, 3, 6, dtype=dtype)

    def forward(x):
        with torch.autocast("cpu", enabled=kind == "autocast"), RecurrentLayers() if path == "vmap" else nullcontext():
            return model(x)

    def compute(values):
        if path == "evaluation":
            data = Batches(values, 5, default_collate, CPU)
            with skip_trials(), observe_passes(collisions=False):
                return torch.stack(list(MappedEvaluation(EvaluationPasses(forward, model, CPU), data, list, {})))
        if path == "batched":
            gradients = GhostClipper(model).capture(partial(forward, values), 5)
        else:
            with open_group(5) as group:
                gradients = GraphClipper(model).capture(partial(group.map, forward, values[:, None]), 5)
        return torch.cat([gradient.materialise().flatten(1) for gradient in gradients.values()], 1)

    expected, found = compute(values), compute(values.index_fill(0, torch.tensor(3), math.nan))
    assert found[3].isnan().any()
    assert torch.equal(found[[0, 1, 2, 4]], expected[[0, 1, 2, 4]])
    if path == "evaluation":
        torch.testing.assert_close(expected, run_each(forward, values[:, None]), atol=0.02, rtol=0.05)
