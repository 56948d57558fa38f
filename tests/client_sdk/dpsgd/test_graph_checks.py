"""A graph gets records only if its rules and this machine's kernels keep examples apart."""

import math
from functools import partial

import pytest
import torch
from foedus.client_sdk.dpsgd.gradients.products import mixes_rows
from foedus.client_sdk.dpsgd.graph.slot_rules import RULES, Rows, Step
from foedus.client_sdk.dpsgd.loading.sampling import GRAPH, LOOP
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.dpsgd.passes.planning import TrialPlanner
from foedus.client_sdk.dpsgd.passes.slots import Demand
from foedus.client_sdk.dpsgd.passes.training import TrainingPasses
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, GraphClipper
from foedus.client_sdk.dpsgd.runner import Runner
from foedus.client_sdk.tasks.mapped_evaluation import EvaluationPasses, MappedEvaluation
from foedus.client_sdk.training.loading import CPU, Batches
from observed_passes import find_plan
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import default_collate

DATA = Batches(list(torch.rand(8, 6)), 8, default_collate, CPU)
FAULTS = {
    "value": (lambda x: 1.5 * x.sin(), "results that an example has alone"),
    "last bits": (lambda x: x.sin() + 1e-5 * x.roll(1, 0).nan_to_num(0.5), "mix"),
    "NaN": (lambda x: x.sin() + 0 * x.roll(1, 0), "mix"),
    "error": (lambda x: x.view(7, -1), "raises"),
}


def plan(change):
    return find_plan(nn.Linear(6, 2), DATA, Losses(lambda model, x: model(change(x)).square().sum(), None))


@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_rule_never_gets_the_records(monkeypatch, fault):
    function, reason = FAULTS[fault]
    assert plan(torch.sin).path == GRAPH
    monkeypatch.setitem(RULES, "sin", lambda call: Step(function, (Rows(call.args["self"]),)))
    found = plan(torch.sin)
    assert (found.path, reason in found.reason) == (LOOP, True), found.reason


def test_a_value_that_bypasses_the_recorder_is_noticed():
    def read_secretly(x):
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            return x * 0 + float(x.sum())

    def scale(x):
        with torch._C.DisableTorchFunction():
            return x * x.tolist()[0][0]

    assert all("outside PyTorch" in plan(change).reason for change in (read_secretly, scale))


def test_memory_that_no_operator_has_written_is_zero():
    def pad(x):
        padded = x.new_empty(1, 6)
        padded[:, :3] = x[:, :3]
        return padded

    model = nn.Linear(6, 2)
    passes = EvaluationPasses(lambda x: (model(x).sum(), pad(x)), model, CPU)
    padded = torch.cat([values for _, values in MappedEvaluation(passes, DATA, {})])
    assert torch.equal(padded, torch.stack(DATA.examples) * (torch.arange(6) < 3))


def test_the_checks_draw_none_of_the_task_s_random_numbers():
    model = nn.Sequential(nn.Dropout(), nn.Linear(6, 2))
    before = torch.get_rng_state()
    assert find_plan(model, DATA, Losses(lambda model, x: model(x).sum(), None)).path == GRAPH
    assert torch.equal(torch.get_rng_state(), before)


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


@pytest.mark.parametrize("path", ["graph", "batched", "evaluation"])
@pytest.mark.parametrize("kind", ["autocast", "weights", "recurrent"])
def test_nan_stays_in_its_example_although_the_kernel_reads_the_next_row(leaking_products, path, kind):
    dtype = torch.float32 if kind == "autocast" else torch.bfloat16
    model, values = Network(kind == "recurrent").to(dtype), torch.randn(5, 3, 6, dtype=dtype)

    def forward(_model, x):
        with torch.autocast("cpu", enabled=kind == "autocast"):
            return model(x)

    def compute(values):
        data = Batches(values, 5, default_collate, CPU)
        if path == "evaluation":
            results = MappedEvaluation(EvaluationPasses(lambda x: (forward(model, x), None), model, CPU), data, {})
            return torch.stack([loss for loss, _ in results])
        if path == "batched":
            gradients = GhostClipper(model).capture(partial(forward, model, values), 5)
        else:
            planner = TrialPlanner(TrainingPasses(Runner(model), Losses(forward, None), data, GraphClipper(model)), {})
            (graph,) = planner.plan(values[:1], Demand(5, 5, 5, has_one_shape=True)).courses.graphs.values()
            gradients = planner.engine.run(graph, values[:, None].clone(), [0] * 5)[0]
        return torch.cat([gradient.materialise().reshape(5, -1) for gradient in gradients.values()], 1)

    expected, found = compute(values), compute(values.index_fill(0, torch.tensor(3), math.nan))
    assert found[3].isnan().any()
    torch.testing.assert_close(found[[0, 1, 2, 4]], expected[[0, 1, 2, 4]], atol=0.02, rtol=0.05)
