"""A graph gives each example the values and gradients of autograd, also among unusual examples."""

import inspect
import math
import subprocess
import sys
from functools import partial
from itertools import islice
from pathlib import Path

import pytest
import torch
from foedus.client_sdk.dpsgd.graph.example_graph import ExampleGraph
from foedus.client_sdk.dpsgd.graph.program import NUMBERS
from foedus.client_sdk.dpsgd.graph.tracer import Tracer, differentiate
from foedus.client_sdk.dpsgd.tracing.shards import Shards
from foedus.client_sdk.training.loading import CPU
from torch import Tensor, nn
from torch.nn import functional
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

pytestmark = pytest.mark.filterwarnings("ignore")  # the samples include deprecated arguments

# Functions of torch and methods of Tensor.
ELEMENTWISE = """
    abs add addcmul asinh clamp clamp_max clamp_min clip cos div erf erfinv exp expm1 floor floor_divide lerp lgamma log
    log1p log2 logaddexp maximum minimum mul nan_to_num neg pow reciprocal relu remainder round rsqrt sigmoid sign sin
    sqrt square sub tanh true_divide where xlogy masked_fill eq ge gt le lt ne isfinite isinf isnan logical_and
    logical_not logical_or bitwise_and bitwise_not bitwise_or __and__ __eq__ __floordiv__ __iand__ __invert__ __ior__
    __ipow__ __or__ __pow__ __rdiv__ __rpow__ __rsub__
"""
REDUCTIONS = """
    all amax amin any argmax argmin argsort cumprod cumsum log_softmax logcumsumexp logsumexp max mean min norm prod
    softmax _safe_softmax sort std sum topk var
"""
PRODUCTS = "addmm baddbmm bmm dot einsum matmul mm mv vdot"
SHAPES = """
    broadcast_tensors broadcast_to cat chunk concat diagonal expand expand_as flatten flip movedim narrow permute repeat
    repeat_interleave reshape reshape_as roll select split squeeze stack t tile transpose tril triu unbind unflatten
    unfold unsqueeze view view_as
"""
INDEXING = "__getitem__ __setitem__ gather index_select scatter scatter_add"
COPIES = """
    as_tensor bfloat16 bool clone contiguous copy_ cpu detach double float half int long to type type_as empty_like
    fill_ full_like new_empty new_full new_ones new_zeros ones_like zero_ zeros_like
"""
# Functions of torch.nn.functional.
ACTIVATIONS = """
    celu elu gelu glu hardsigmoid hardswish hardtanh leaky_relu log_softmax logsigmoid mish prelu relu relu6 selu silu
    softmax softplus
"""
LAYERS = """
    adaptive_avg_pool1d adaptive_avg_pool2d adaptive_avg_pool3d adaptive_max_pool1d adaptive_max_pool2d avg_pool1d
    avg_pool2d avg_pool3d batch_norm conv1d conv2d conv3d conv_transpose1d conv_transpose2d conv_transpose3d
    cosine_similarity dropout dropout1d dropout2d dropout3d embedding group_norm instance_norm interpolate layer_norm
    linear max_pool1d max_pool2d max_pool3d multi_head_attention_forward normalize one_hot pad pairwise_distance
    rms_norm scaled_dot_product_attention unfold
"""
LOSSES = """
    binary_cross_entropy binary_cross_entropy_with_logits cross_entropy huber_loss kl_div l1_loss mse_loss nll_loss
    smooth_l1_loss triplet_margin_loss
"""
OWNERS = {
    (torch, Tensor): f"{ELEMENTWISE} {REDUCTIONS} {PRODUCTS} {SHAPES} {INDEXING} {COPIES}".split(),
    (functional,): f"{ACTIVATIONS} {LAYERS} {LOSSES}".split(),
}
NAMES = sorted({name for names in OWNERS.values() for name in names})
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
        target = args[0].clone()
        self.function(target, *args[1:], **kwargs)
        return [target]


def is_in_place(function):
    name = getattr(function, "__name__", "inplace_")
    return name in ("__setitem__", "__iand__", "__ior__", "__ipow__") or (name[-1] == "_" and name[0] != "_")


def list_places(leaves):
    return [place for place, leaf in enumerate(leaves) if isinstance(leaf, Tensor)]


def list_forms(name):
    """Yield the function, the method and their in-place forms."""
    owners = [owner for owners, names in OWNERS.items() if name in names for owner in owners]
    found = (
        getattr(owner, form, None)
        for owner in owners
        for form in (name, f"{name}_")
        if form != "__eq__" or owner is Tensor
    )
    for function in dict.fromkeys(one for one in found if inspect.isroutine(one) and one.__name__ != "detach_"):
        yield function
        if inspect.isfunction(function) and "inplace" in inspect.getfullargspec(function).args:
            yield partial(function, inplace=True)


def compute(call, differentiate, example):
    """Return the results by their place, and the gradients by name."""
    outputs = call(example)
    flat = torch.cat([output.reshape(-1).float() for output in outputs])
    if "floor" in getattr(call.function, "__name__", ""):  # floor_divide has no derivative
        flat = flat.detach()
    gradients = differentiate(flat @ torch.arange(1.0, 1 + len(flat)).cos(), dict(call.named_parameters()))
    return dict(enumerate(outputs)) | gradients


def run_alone(call, example):
    def use_autograd(loss, weights):
        grads = torch.autograd.grad(loss, weights.values(), allow_unused=True) if loss.requires_grad else ()
        return {name: grad for name, grad in zip(weights, grads, strict=False) if grad is not None}

    try:
        return [one.detach() for one in compute(call, use_autograd, example).values()]
    except (IndexError, RuntimeError, TypeError, ValueError):
        return None


def run_slots(graph, outer, examples):
    """Return each example's results, or None if it fails a condition or raises. No check of the engine runs."""
    size, columns = len(examples), (torch.stack(column) for column in zip(*examples, strict=True))
    memory = dict(zip(graph.trace.inputs[1:], columns, strict=True)) | outer | {NUMBERS: graph.trace.numbers}
    program = graph.compile(size).program
    try:
        results, is_valid, _ = graph.read(program.run(memory), size)
    except (IndexError, RuntimeError):
        if not program.looped:
            raise
        return [None] if size == 1 else [run_slots(graph, outer, [example])[0] for example in examples]
    stacks = [one.materialise() for one in results.values()]
    return [[stack[slot] for stack in stacks] if is_valid[slot] else None for slot in range(size)]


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
    return all(
        one.shape == other.shape
        and torch.allclose(one.double(), other.double(), 1e-3, 1e-4 * (1 + measure_scale(other)), equal_nan=True)
        for one, other in zip(found, expected, strict=True)
    )


def is_finite(tensors):
    return all(one.isfinite().all() for one in tensors)


def measure_scale(tensor):
    return float(tensor.detach().double().nan_to_num(0, 0, 0).norm())


def check_sample(function, sample):
    """Check each way to divide the arguments between the example and the model. Return whether rules covered any."""
    leaves = tree_leaves(sample)
    places = list_places(leaves)
    sizes = {size for place in places for size in (*leaves[place].shape, leaves[place].numel())}
    divisions = [(places, True)]
    if len(places) > 1:
        divisions += [(places[:1], True), (places[:1], False), (places[1:], True), (places[1:], False)]
    is_mapped = False
    for own, trains in divisions:
        call, first = Call(function, sample, own, trains=trains), [leaves[place].contiguous() for place in own]
        second = [tensor.flatten().roll(1).reshape(tensor.shape) for tensor in first]
        recording = Tracer(call, CPU, Shards()).trace(
            partial(compute, call, partial(differentiate, shards=Shards())), first, 0, ()
        )
        if run_alone(call, first) is None or recording.trace.obstacle:
            continue
        graph = ExampleGraph(recording.trace, first, CPU, trains=True, min_frozen=None)
        is_mapped |= not graph.compile(2).program.looped
        examples = [first, second, *list_unusual(first, sizes)]
        where = f"{function} on {sample}, with the example's tensors at {own}"
        # Each unusual example stands between two ordinary ones.
        order = [0, *(row for unusual in range(2, len(examples)) for row in (unusual, 1 - unusual % 2)), 1]
        alone = [run_alone(call, example) for example in examples]
        for row, found in zip(order, run_slots(graph, recording.outer, [examples[row] for row in order]), strict=True):
            if found is None:
                assert row, f"the traced example fails its own conditions: {where}"
            elif alone[row] is None:
                assert 0 in sizes, f"example {row} raises only alone: {where}"
            elif row < 2 or is_finite(examples[row] + alone[row]):  # how far NaN spreads depends on the kernel
                assert is_close(found, alone[row]), f"example {row} differs from autograd: {where}"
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


def sweep(name, candidates):
    is_mapped = False
    for number, function in enumerate(list_forms(name)):
        usable = [sample for sample in candidates if accepts(function, sample)]
        stride = max(1, len(usable) // NUM_SAMPLES)
        chosen = [*islice(usable, number % stride, None, stride)][:NUM_SAMPLES]
        chosen += [(args, {}) for args in OWN_SAMPLES.get(name, ()) if accepts(function, (args, {}))]
        assert chosen, f"{function} has no sample"
        for sample in chosen:
            is_mapped |= check_sample(function, sample)
    assert is_mapped, "no sample has rules for all its operators"


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_pytorch_s_samples_stay_apart(name, samples):
    sweep(name, samples[ALIKE.get(name, name)])


@pytest.mark.parametrize("name", ["__getitem__", "__setitem__", "cross_entropy", "embedding", "gather", "one_hot"])
def test_an_index_out_of_range_reaches_no_other_example(name):
    sweep(name, [])
