"""Unusual programs cannot make one example's gradient depend on another in a graph."""

import warnings
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
import torch
from foedus.client_sdk.dpsgd.gradients.fallback import watch_loops
from foedus.client_sdk.dpsgd.loading.sampling import GRAPH, LOOP
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, GraphClipper, SingleExampleClipper
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.tasks.mapped_evaluation import EvaluationPasses, MappedEvaluation
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.plan import ExamplePrivacy
from observed_passes import find_plan, observe_passes
from torch import nn
from torch.nn import functional as F  # noqa: N812
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import default_collate

# As errors, PyTorch's warnings about writes to expanded tensors would do the work of the safeguard.
pytestmark = pytest.mark.filterwarnings("ignore")

COUNT = 6
# Each record has a series and the index of one of its values.
RECORDS = list(zip(torch.arange(8.0 * COUNT).sin().reshape(COUNT, 8), [0, 3, -1, 2, 8, 1], strict=True))
DATA = Batches(RECORDS, COUNT, default_collate, CPU)

with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated
    SCRIPTS = torch.jit.CompilationUnit("""
def blank(x, index):
    return x.index_fill(1, index, 0.0)

def blank_in_place(x, index) -> None:
    x.index_fill_(1, index, 0.0)

def look_up(x, index):
    return x.gather(1, index[None])

def scale(x, positions):
    return (positions + 1).log() / torch.tensor(x.size(1)).sqrt()
""")


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.defaults, self.first, self.head = nn.Parameter(torch.randn(1, 8)), nn.Linear(8, 8), nn.Linear(8, 2)


def compute_loss(change, model, batch):
    return model.head(change(model, *batch).tanh()).square().sum()


def sum_clipped(change, clipper):
    model = Model()
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0, clip_norm=0.1), COUNT, COUNT, 1, 1.0)
    step = DpSgd(model, DATA, partial(compute_loss, change), None, terms, clipper(model))
    return torch.cat([value.flatten() for value in step.sum_first_step().values()])


def compare_with_loop(change):
    """Return the number of passes."""
    expected = sum_clipped(change, SingleExampleClipper)
    assert expected.norm() > 0.05
    with observe_passes(collisions=False) as passes:
        torch.testing.assert_close(sum_clipped(change, GraphClipper), expected, atol=1e-5, rtol=0)
    return len(passes)


def find_path(change):
    return find_plan(Model(), DATA, Losses(partial(compute_loss, change), None))


def overwrite_defaults(write):
    def change(model, x, _index):
        filled = model.defaults.expand(len(x), -1).contiguous()
        with torch.no_grad():
            write(filled, x)
        return filled

    return change


def blank_in_script(_model, x, index):
    SCRIPTS.blank_in_place(x, index)
    return x


def catch_script_error(_model, x, index):
    with suppress(BaseException):
        SCRIPTS.look_up(x, index)
        return x
    return -x


def hide_from_modes(_model, x, index):
    with torch._C.DisableTorchFunction():
        return x.index_fill(1, index, 0.0)


def write_to_view(model, x, _index):
    hidden = model.first(x)
    hidden.swapaxes(0, 1)[:4].mul_(3)
    return hidden


def write_to_base(model, x, _index):
    hidden = model.first(x)
    view = hidden.swapaxes(0, 1)
    hidden.mul_(3)
    return view.T


def replace_data(model, x, _index):
    hidden = model.first(x)
    hidden.data = hidden.data.sign()
    return hidden


def compress_activations(model, x, _index):
    hidden = model.first(x)
    with torch.autograd.graph.saved_tensors_hooks(lambda saved: saved.detach() / saved.abs().max(), lambda one: one):
        return hidden.sin()


class Rescaling(TorchDispatchMode):
    """Like dynamic quantization, it uses the largest value of a whole tensor."""

    @classmethod
    def _should_skip_dynamo(cls):
        return False

    def __torch_dispatch__(self, func, _types, args=(), kwargs=None):
        with torch._C.DisableTorchFunction():
            result = func(*args, **(kwargs or {}))
            return result / result.max() if func is torch.ops.aten.exp.default else result


def rescale(_model, x, _index):
    with Rescaling():
        return x.exp()


def look_up_in_closure(function):
    """Return a function that a mode sees as one call without tensors."""

    def call():
        if torch._C._is_torch_function_mode_enabled():
            return torch.overrides.handle_torch_function(call, ())
        return function()

    return call


def keep_own_statistics(model, x, _index):
    mean, variance = torch.zeros(4), torch.ones(4)
    F.batch_norm(x.reshape(2, 4), mean, variance, training=True)
    return model.first(x) + 9 * mean.repeat(2)


# Programs that cannot be traced, each with a part of the reason.
REFUSED = {
    "assignment to a weight": (overwrite_defaults(lambda w, x: w.__setitem__(x > 0, x[x > 0])), "writes"),
    "listed write to a weight": (overwrite_defaults(lambda w, x: w.masked_fill_(x > 0, 0.0)), "writes"),
    "other write to a weight": (overwrite_defaults(lambda w, x: w.masked_scatter_(x > 0, x)), "writes"),
    "result in a weight": (overwrite_defaults(lambda w, x: torch.add(w, x, out=w)), "writes"),
}
# Programs whose calls would reach a whole pass if they ran on one.
TRACED = {
    "script": lambda _, x, index: SCRIPTS.blank(x, index),
    "script that writes": blank_in_script,
    "script that raises": catch_script_error,
    "modes disabled": hide_from_modes,
    "closure": lambda _, x, index: look_up_in_closure(lambda: x.index_fill(1, index, 0.0))(),
    "inner vmap": lambda _, x, index: torch.vmap(lambda row: row.roll(1))(x) * index,
    "strided slice": lambda _, x, _index: x[:, 1:].as_strided((4, 4), (1, 1), 0).reshape(2, 8),
    "write to a copied view": write_to_view,
    "write to its base": write_to_base,
    "write without a version": keep_own_statistics,
    "new storage": replace_data,
    "saved tensor hooks": compress_activations,
    "dispatch mode": rescale,
}


@pytest.mark.parametrize("name", [*REFUSED, *TRACED])
def test_a_program_that_could_mix_examples_gets_the_result_of_the_loop(name):
    compare_with_loop(TRACED.get(name) or REFUSED[name][0])


@pytest.mark.parametrize("name", REFUSED)
def test_the_trial_names_what_could_mix_examples(name):
    change, reason = REFUSED[name]
    path = find_path(change)
    assert (path.path, reason in path.reason) == (LOOP, True), path.reason


class Blanking(torch.Tensor):
    """An index whose class handles products with it."""

    @classmethod
    def __torch_function__(cls, func, _types, args=(), kwargs=None):
        with torch._C.DisableTorchFunctionSubclass():
            if func is torch.mul:
                return args[0].index_fill(1, -(args[0][:, 0] > 0).long(), 0.0)
            return func(*args, **(kwargs or {}))


BLANKING = torch.ones(1).as_subclass(Blanking)


def write_unlisted(model, x, index):
    hidden = model.first(x)
    hidden[:, 1:].index_fill_(1, index.clamp(max=6), 0.0)
    return hidden.atan_()


def use_shared_tensors(model, x, _index):
    scale = SCRIPTS.scale(x, torch.arange(8)) + torch.vmap(torch.sin)(torch.arange(8.0)) + torch.Tensor([1.0])
    return model.first(torch.autograd.Variable(x)) * scale.atan_() * torch.from_numpy(np.ones(8, np.float32))


# Programs that take one pass, each with the calls that run once per example.
ACCEPTED = {
    "negative index": (lambda m, x, index: m.first(x).index_fill(1, index.clamp(max=7), 0.0), ["index_fill"]),
    "windows": (lambda m, x, _: m.first(x).as_strided((4, 4), (1, 1), 0).reshape(2, 8), []),
    "writes": (write_unlisted, ["index_fill", "index_fill_"]),
    "out": (lambda m, x, _: m.first(torch.exp(x, out=torch.empty(1, 8))), ["exp"]),
    "argument as result": (lambda m, x, _: F.alpha_dropout(m.first(x)).relu_(), []),
    "own table": (lambda m, x, index: F.embedding(index.clamp(0, 3), m.first(x).expand(4, 8)), []),
    "weight": (lambda m, x, _: torch.atan2(m.defaults, x), []),
    "shared NaN": (lambda m, x, _: m.first(torch.fmax(x, torch.tensor(torch.nan))), []),
    "subclass": (lambda m, x, _: m.first(torch.mul(x, BLANKING)), ["index_fill"]),
    "squeeze in place": (lambda m, x, _: m.first(x).squeeze_().unsqueeze_(0), []),
    "inference mode": (lambda m, x, _: m.first(torch.inference_mode()(torch.atan)(x).clone()), []),
    "distribution": (lambda m, x, _: torch.distributions.Normal(m.first(x), 2.0).log_prob(x), []),
    "grad_fn": (lambda m, x, _: hidden if (hidden := m.first(x)).grad_fn else x, []),
    "shared tensors": (use_shared_tensors, []),
}


@pytest.mark.parametrize("name", ACCEPTED)
def test_only_operators_without_a_rule_run_for_each_example(name):
    change, expected = ACCEPTED[name]
    assert find_path(change).path == GRAPH
    with watch_loops() as looped:
        assert compare_with_loop(change) == 1
    assert sorted(looped) == expected


def read_storage(x):
    """Return the first values of a tensor's storage, as a compiled kernel could."""
    if torch.overrides.has_torch_function((x,)):
        return torch.overrides.handle_torch_function(read_storage, (x,), x)
    return x.as_strided(x.shape, x.stride(), 0) + 0


def test_a_call_for_one_example_cannot_reach_the_memory_of_others():
    assert compare_with_loop(lambda _, x, _index: read_storage(x)) == 1


@torch.library.custom_op("foedus_tests::read_start", mutates_args=())
def read_start(x: torch.Tensor) -> torch.Tensor:
    return x.as_strided(x.shape, x.stride(), 0).clone()


def test_a_custom_operator_cannot_reach_the_memory_of_others():
    assert compare_with_loop(lambda _, x, _index: read_start(x)) == 1


def align(model, x, index):
    """Scale the series by the CTC loss of its index among four classes. The second target is padding."""
    scores = model.first(x).reshape(2, 1, 4).log_softmax(2).repeat(2, 1, 1)
    return x * F.ctc_loss(scores, torch.stack([index.abs(), index - 100], 1), [2], [1], blank=1)


@pytest.mark.parametrize("clipper", [SingleExampleClipper, GraphClipper])
def test_a_ctc_target_out_of_range_counts_as_zero(clipper):
    def skip_invalid(model, x, index):
        return align(model, x, index) if index < 4 else x * torch.nan

    torch.testing.assert_close(sum_clipped(align, clipper), sum_clipped(skip_invalid, clipper))


def test_ghost_clipping_rejects_a_ctc_target_out_of_range():
    model = Model()
    with pytest.raises(IndexError, match="ctc_loss"):
        GhostClipper(model)(lambda: compute_loss(align, model, DATA.load([4])), 1, ClipBound(1.0))


def test_an_error_of_a_distribution_stays_with_its_example():
    def change(_model, x, index):
        with suppress(ValueError):
            return torch.distributions.Normal(x, index.float()).log_prob(x / 2)
        return x

    compare_with_loop(change)


def test_the_trial_accepts_examples_that_never_share_a_pass():
    assert find_path(lambda _, x, _index: x * (1 + int(1e4 * x.sum()) % 2)).path == GRAPH


@pytest.mark.parametrize("name", ["script", "script that writes", "negative index", "windows"])
def test_private_evaluation_keeps_examples_apart(name):
    model, loss = Model(), partial(compute_loss, TRACED.get(name) or ACCEPTED[name][0])
    results = MappedEvaluation(EvaluationPasses(lambda batch: (loss(model, batch), None), model, CPU), DATA, {})
    for index, found in enumerate(results):
        if RECORDS[index][1] == 8 and name in TRACED:
            assert found is None  # its index is out of range
        else:
            torch.testing.assert_close(found[0], loss(model, DATA.load([index])))
