"""Each function of the allow-list gives an example the same values and gradients alone and among unusual examples."""

import inspect
import math
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import islice, product
from pathlib import Path

import pytest
import torch
from foedus.client_sdk.dpsgd.paths.clipper import GraphClipper
from foedus.client_sdk.dpsgd.vmap.allow_list import ACTIVATIONS, ELEMENTWISE, LISTED, LOSSES
from foedus.client_sdk.dpsgd.vmap.group import DivergenceError, open_group, unobserved
from foedus.client_sdk.dpsgd.vmap.operations import MappedOperations
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

pytestmark = pytest.mark.filterwarnings("ignore")  # the samples include deprecated arguments

NAMES = sorted(set(LISTED.values()) - {"cuda"})  # the same operator as in `to`
# These take no single real number.
OTHERS = ("triplet", "addcmul", "bitwise", "glu", "lerp", "masked", "where", "nll", "cross", "__and", "__or", "__i")
BY_VALUE = sorted({name for name in (ELEMENTWISE + ACTIVATIONS + LOSSES).split() if not name.startswith(OTHERS)})
NUM_SAMPLES = 4  # of PyTorch's, for each form of a function
# Functions that take the samples of another.
ALIKE = {
    **dict.fromkeys(["__and__", "__iand__", "__ior__", "__or__"], "bitwise_and"),
    **dict.fromkeys(["__eq__", "__floordiv__", "__ipow__", "__pow__", "copy_", "type_as"], "mul"),
    **dict.fromkeys(["as_tensor", "cpu", "detach"], "neg"),
    "__invert__": "bitwise_not",
    "_safe_softmax": "softmax",
}

VALUES = torch.arange(24.0).sin().reshape(2, 3, 4)
MATRIX, LABELS, COLUMNS = VALUES[0], torch.tensor([0, 3, 1]), torch.tensor([[0], [3], [1]])
# Calls that PyTorch's samples lack, as positional arguments.
OWN_SAMPLES = {
    "__getitem__": [(MATRIX, MATRIX > 0), (MATRIX, (slice(None), LABELS)), (MATRIX, LABELS[2])],
    "__ipow__": [(MATRIX, 2)],
    "__setitem__": [
        (MATRIX, MATRIX > 0, 2.0),
        (MATRIX, MATRIX > 0, VALUES[1, 0, 0]),
        (MATRIX, (torch.arange(3), LABELS), MATRIX[:, 0]),
        (MATRIX, slice(1, None), MATRIX[0]),
    ],
    "adaptive_max_pool2d": [(VALUES[None], 2)],
    "cross_entropy": [(MATRIX, LABELS)],
    "dropout": [(VALUES, 0.5, False)],
    "dropout1d": [(VALUES, 0.5, False)],
    "dropout2d": [(VALUES[None], 0.5, False)],
    "dropout3d": [(VALUES[None], 0.5, False)],
    "einsum": [("ij,kj->ik", MATRIX, VALUES[1]), ("bij,j", VALUES, MATRIX[0]), ("ii", MATRIX[:, :3])],
    "embedding": [(LABELS, MATRIX.T)],
    "fill_": [(MATRIX, 2.0), (MATRIX, VALUES[1, 0, 0])],
    "gather": [(MATRIX, 1, COLUMNS)],
    "max_pool1d": [(VALUES, 2)],
    "max_pool2d": [(VALUES[None], 2)],
    "max_pool3d": [(VALUES[None, None], 2)],
    "one_hot": [(LABELS, 4)],
    "scatter": [(MATRIX, 1, COLUMNS, VALUES[1])],
    "squeeze": [(VALUES[:, :1],)],
    "type": [(MATRIX, torch.float64)],
    "where": [(MATRIX > 0, MATRIX, VALUES[1])],
}


@pytest.fixture(scope="module")
def samples(tmp_path_factory):
    pytest.importorskip("expecttest")
    path, script = tmp_path_factory.mktemp("samples") / "all.pt", Path(__file__).parents[2] / "support"
    subprocess.run([sys.executable, script / "operator_samples.py", path, *NAMES], check=True)
    return torch.load(path, weights_only=False)


class Call(nn.Module):
    """One call, for one pass. Its tensors at the places ``own`` come from the example, the others from the model."""

    def __init__(self, function, sample, own, *, trains):
        super().__init__()
        self.function, self.own = function, own
        leaves, self.structure = tree_flatten(sample)
        self.leaves = [leaf.clone() if isinstance(leaf, Tensor) else leaf for leaf in leaves]
        self.weights = nn.ParameterDict()
        for place in list_places(leaves):
            if leaves[place].is_floating_point() and (trains or place in own):  # an input gets its gradient by a bias
                self.weights[str(place)] = torch.zeros_like(leaves[place]) if place in own else self.leaves[place]

    def forward(self, example):
        leaves = [self.weights.get(str(place), leaf) for place, leaf in enumerate(self.leaves)]
        for place, values in zip(self.own, example, strict=True):
            leaves[place] = values + leaves[place] if values.is_floating_point() else values.clone()
        args, kwargs = tree_unflatten(leaves, self.structure)
        if not is_in_place(self.function):
            results = tree_leaves(self.function(*args, **kwargs))
            return [one.zero_() for one in results] if "empty" in self.function.__name__ else results
        target = args[0][...]  # for a weight, a batched view of the memory that all examples share
        with torch.set_grad_enabled(0 in self.own):
            self.function(target, *args[1:], **kwargs)
        return [target]


def is_in_place(function):
    name = getattr(function, "__name__", "inplace_")
    return name in ("__setitem__", "__iand__", "__ior__", "__ipow__") or (name[-1] == "_" and name[0] != "_")


def list_places(leaves):
    return [place for place, leaf in enumerate(leaves) if isinstance(leaf, Tensor)]


def list_forms(name):
    """Yield the function, the method and their in-place forms."""
    for function in (function for function, listed in LISTED.items() if listed == name):
        yield function
        if inspect.isfunction(function) and "inplace" in inspect.getfullargspec(function).args:
            yield partial(function, inplace=True)


def run_pass(call, examples, *, mapped=True):
    """Return each example's results, followed by its gradient. A gradient that is not finite counts as zero."""
    results = []

    def compute_loss(example, group=None):
        outputs = call(example)
        with unobserved():
            results.extend(group.unbind([one.detach() for one in outputs]) if group else [outputs])
        flat = torch.cat([output.reshape(-1).float() for output in outputs])
        if "floor" in getattr(call.function, "__name__", ""):  # floor_divide has no derivative
            flat = flat.detach()
        return flat @ torch.arange(1.0, 1 + len(flat)).cos()

    clipper, size = GraphClipper(call), len(examples)
    if mapped:
        stacks = [torch.stack(column) for column in zip(*examples, strict=True)]
        with open_group(size) as group:
            gradients = clipper.capture(lambda: group.map(partial(compute_loss, group=group), stacks), size)
    else:
        gradients = clipper.capture(partial(compute_loss, examples[0]), 1)
    columns = [torch.zeros(size, 0)]
    for name, weight in call.named_parameters():
        columns.append(gradients[name].materialise() if name in gradients else torch.zeros(size, *weight.shape))
    rows = torch.cat([column.reshape(size, column[0].numel()) for column in columns], 1)
    return [[*own, row.where(row.isfinite().all(), 0)] for own, row in zip(results, rows, strict=True)]


def run_group(build, examples):
    """Divide a group that raises. An example that fails alone gets None, and would leave ``vmap``."""
    try:
        return run_pass(build(), examples)
    except DivergenceError as error:
        parts = error.parts
    except Exception:  # noqa: BLE001
        half = len(examples) // 2
        parts = [range(half), range(half, len(examples))] if half else []
    found = {}
    for part in parts:
        found.update(zip(part, run_group(build, [examples[row] for row in part]), strict=True))
    return list(map(found.get, range(len(examples))))


def list_unusual(example, sizes):
    """Yield changed examples. An index just outside a dimension is the one that could reach a neighbour."""

    def put(value, tensor):
        return tensor.flatten().index_fill(0, torch.arange(0, tensor.numel(), 3), value).reshape(tensor.shape)

    edits = {
        torch.float32: [torch.zeros_like, torch.neg, partial(put, math.nan), partial(put, math.inf)],
        torch.int64: [partial(put, index) for index in (-1, -max(sizes) - 1, *sorted(sizes)[-4:])],
        torch.bool: [torch.zeros_like, torch.ones_like],
    }
    for dtype in edits.keys() & {tensor.dtype for tensor in example}:
        for edit in edits[dtype]:
            yield [edit(tensor) if tensor.dtype == dtype else tensor for tensor in example]


def is_close(found, expected):
    if found is None or expected is None:
        return found is expected
    return all(
        one.shape == other.shape
        and torch.allclose(one.double(), other.double(), 1e-3, 1e-4 * (1 + measure_scale(other)), equal_nan=True)
        for one, other in zip(found, expected, strict=True)
    )


def blur(outcome):
    """Fill a result that is not finite with NaN. How far NaN spreads in it depends on the kernel, as rounding does."""
    return outcome and [one if one.isfinite().all() else torch.full(one.shape, math.nan) for one in outcome]


def measure_scale(tensor):
    return float(tensor.detach().double().nan_to_num(0, 0, 0).norm())


def check_sample(function, sample, fallbacks):
    """Check each way to divide the arguments between the example and the model. Return whether any ran on a group."""
    leaves = tree_leaves(sample)
    places = list_places(leaves)
    sizes = {size for place in places for size in (*leaves[place].shape, leaves[place].numel())}
    divisions = [(places, True)]
    if len(places) > 1:
        divisions += [(places[:1], True), (places[:1], False), (places[1:], True), (places[1:], False)]
    is_mapped = False
    for own, trains in divisions:
        build = partial(Call, function, sample, own, trains=trains)
        first = [leaves[place] for place in own]
        second = [tensor.flatten().roll(1).reshape(tensor.shape) for tensor in first]
        try:
            (plain,) = run_pass(build(), [first], mapped=False)
        except (RuntimeError, TypeError, ValueError):  # as for a weight that has no derivative
            continue
        fallbacks.clear()
        with suppress(Exception):
            run_pass(build(), [first, first])
            is_mapped |= not fallbacks
        examples = [first, second, *list_unusual(first, sizes)]
        alone = [run_group(build, [example])[0] for example in examples]
        where = f"{function} on {sample}, with the example's tensors at {own}"
        assert alone[0] is None or is_close(alone[0], plain), f"vmap differs from plain autograd: {where}"
        # Each unusual example stands between two ordinary ones.
        order = [0, *(row for unusual in range(2, len(examples)) for row in (unusual, 1 - unusual % 2)), 1]
        for row, found in zip(order, run_group(build, [examples[row] for row in order]), strict=True):
            assert is_close(blur(found), blur(alone[row])), f"example {row} depends on its group: {where}"
    return is_mapped


def accepts(function, sample):
    """Return whether a sample is valid for this form of the function, and draws no random numbers."""
    leaves, before = tree_leaves(sample), torch.get_rng_state()
    places = list_places(leaves)
    try:
        Call(function, sample, places, trains=True)([leaves[place] for place in places])
    except (AssertionError, AttributeError, IndexError, RuntimeError, TypeError, ValueError):
        return False
    return torch.equal(torch.get_rng_state(), before)


@pytest.fixture
def fallbacks(monkeypatch):
    """The calls that have run once for each example."""
    calls, run_each = Counter(), MappedOperations._run_each
    monkeypatch.setattr(MappedOperations, "_run_each", lambda *args: calls.update(args[1:2]) or run_each(*args))
    return calls


def sweep(name, candidates, fallbacks):
    is_mapped = False
    for number, function in enumerate(list_forms(name)):
        usable = [sample for sample in candidates if accepts(function, sample)]
        stride = max(1, len(usable) // NUM_SAMPLES)
        chosen = [*islice(usable, number % stride, None, stride)][:NUM_SAMPLES]
        chosen += [(args, {}) for args in OWN_SAMPLES.get(name, ()) if accepts(function, (args, {}))]
        assert chosen, f"{function} has no sample"
        for sample in chosen:
            is_mapped |= check_sample(function, sample, fallbacks)
    assert is_mapped, "no sample ran on a group"


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_pytorch_s_samples_stay_apart(name, samples, fallbacks):
    sweep(name, samples[ALIKE.get(name, name)], fallbacks)


@pytest.mark.parametrize("name", ["__getitem__", "__setitem__", "cross_entropy", "embedding", "gather", "one_hot"])
def test_an_index_out_of_range_reaches_no_other_example(name, fallbacks):
    sweep(name, [], fallbacks)


@pytest.mark.slow
@pytest.mark.sample("elu", "relu6")
@pytest.mark.parametrize("name", BY_VALUE)
def test_a_special_value_has_one_result_at_every_place(name):
    """CPU kernels have one loop for whole vectors and another for the rest, which may disagree at a kink or on NaN."""
    one, checked = torch.ones(1), 0
    for function, args in product(list_forms(name), [(one,), (one, one), (one, 1.0), (one, 2.0)]):
        if accepts(function, (args, {})):
            own = list_places(args)
            for special in ([math.nan], [math.inf, -math.inf, 0, 0.5, -0.5, 1, -1, 3, -3, 6, 20]):
                values = torch.tensor([*special, *[0.25] * (64 - len(special)), *special])[:, None]
                build = partial(Call, function, (args, {}), own, trains=True)
                found = run_group(build, [[value] * len(own) for value in values])
                for value, first, last in zip(special, found, found[64:], strict=False):
                    assert is_close(first, last), f"{function} at {value}"
                checked += 1
    assert checked
