"""The clip norm holds under reduced precision. TF32 is emulated by rounding the operands of kernels."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import bad_values
import pytest
import torch
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper, SingleExampleClipper
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound, disable_tf32, full_precision
from foedus.client_sdk.tasks.torch_dp_sgd import TaskDpSgd
from torch import backends, nn
from torch.utils._python_dispatch import TorchDispatchMode

# PyTorch has had a setting per backend since 2.9.
MATMULS = (backends.cuda.matmul, backends.mkldnn.matmul) if hasattr(backends.mkldnn, "matmul") else ()
BACKENDS = (backends, *MATMULS) if MATMULS else ()
SETTINGS = {
    "default": lambda: None,
    "allow_tf32": lambda: setattr(backends.cuda.matmul, "allow_tf32", True),
    "medium": lambda: torch.set_float32_matmul_precision("medium"),
    "global": lambda: setattr(backends, "fp32_precision", "tf32"),
    "cuda": lambda: setattr(backends.cuda.matmul, "fp32_precision", "tf32"),
    "mkldnn": lambda: setattr(backends.mkldnn.matmul, "fp32_precision", "bf16"),
}


def round_to_tf32(value):
    if not isinstance(value, torch.Tensor) or value.dtype != torch.float32:
        return value
    return ((value.contiguous().view(torch.int32) + 0x1000) & ~0x1FFF).view(torch.float32)


class Tf32(TorchDispatchMode):
    """Always rounds convolutions, and rounds matrix products where the settings allow it."""

    def __torch_dispatch__(self, op, _types, args=(), kwargs=None):
        name = op.overloadpacket.__name__
        if name.startswith("convolution"):
            args = tuple(map(round_to_tf32, args))
        elif rounds_matmuls() and name in ("mm", "addmm", "baddbmm_"):  # sums but not norms: the worst case
            args = (*args[:-2], *map(round_to_tf32, args[-2:]))
        return op(*args, **(kwargs or {}))


def read_settings():
    values = [backend.fp32_precision for backend in BACKENDS]
    with suppress(RuntimeError):
        values.append(torch.get_float32_matmul_precision())
    return values


@pytest.fixture(params=SETTINGS if MATMULS else list(SETTINGS)[:3])
def settings(request):
    SETTINGS[request.param]()
    yield read_settings()
    torch.set_float32_matmul_precision("highest")
    for backend in BACKENDS:
        backend.fp32_precision = "none"


@pytest.mark.parametrize("clipper", [GhostClipper, SingleExampleClipper])
@pytest.mark.parametrize("autocast", [False, True])
def test_cancelling_gradients_stay_within_the_bound(settings, clipper, autocast, monkeypatch):
    # A CPU with native bfloat16 would round once more after the emulated TF32, and the gradient would vanish.
    monkeypatch.setattr(backends.mkldnn, "enabled", autocast)
    signs = (-1.0) ** torch.arange(16)
    values = 1 + 2 ** (-8 if autocast else -11) + signs * 2**-16  # on both sides of a rounding boundary
    for layer, inputs, weights in (
        (nn.Conv2d(64, 64, 3, bias=False), values.expand(1, 64, 16, 16), signs[:14]),
        (nn.Linear(8, 8, bias=False), values[:, None].expand(1, 16, 8), 1000 * signs[:, None]),
    ):
        with Tf32(), torch.autocast("cpu", enabled=autocast):
            found = clipper(layer)(lambda: (layer(inputs) * weights).sum(), 1, ClipBound(1.0))  # noqa: B023
        assert 0.01 < found.sums["weight"].double().norm() <= 1 + 1e-5
    assert read_settings() == settings


@pytest.mark.parametrize(("activation", "backprop"), [(1e18, 2e-23), (2e-23, 1e18)])
def test_gradients_with_an_underflowing_factor_stay_within_the_bound(activation, backprop):
    for layer, shape in (
        (nn.Linear(16, 16, bias=False), (1, 16)),
        (nn.Linear(16, 16, bias=False), (1, 2, 16)),
        (nn.Conv1d(16, 16, 1, bias=False), (1, 16, 2)),
    ):
        inputs = torch.full(shape, activation)
        found = GhostClipper(layer)(lambda: (layer(inputs) * backprop).sum(), 1, ClipBound(1e-6))  # noqa: B023
        assert 0 < found.sums["weight"].double().norm() <= 1e-6


def rounds_matmuls():
    if MATMULS:
        return any(backend.fp32_precision in ("tf32", "bf16") for backend in MATMULS)
    return torch.get_float32_matmul_precision() != "highest"


def test_no_private_pass_may_use_tf32(settings):
    plain, seen = bad_values.make_task("cpu", None, "graph"), []

    def loss(model, batch):
        seen.append(rounds_matmuls())
        return plain.loss(model, batch)

    task = replace(plain, loss=loss)
    model, data = task.initial(0), task.training_batches(bad_values.JOB, torch.device("cpu"), private=True)
    step = TaskDpSgd(task).build(task.private_terms(bad_values.JOB), bad_values.JOB, task.fresh(), data, None)
    for release in (step.sum_first_step, lambda: list(task.evaluate_examples(model))):
        seen.clear()
        release()
        assert set(seen) == {False}
    assert read_settings() == settings


def test_cudnn_has_no_tf32_until_the_last_block_ends(settings):
    gpu, operations = torch.device("cuda"), (backends.cudnn.conv, backends.cudnn.rnn) if MATMULS else ()

    def read():
        older = None
        with suppress(RuntimeError):  # if the settings disagree
            older = backends.cudnn.allow_tf32
        return [older, *(operation.fp32_precision for operation in operations)]

    def clip():
        with full_precision(gpu):
            return read()

    before = read()
    with disable_tf32(gpu), ThreadPoolExecutor() as backward:  # as on a GPU, whose backward pass has its own thread
        assert backward.submit(clip).result(timeout=60) == read()
        assert read()[0] is False
        assert "tf32" not in read()
    assert before[0]
    assert (read(), read_settings()) == (before, settings)
