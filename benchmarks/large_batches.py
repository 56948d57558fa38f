"""Benchmark the CPU time per example of a DP-SGD step with a large batch, including loading.

    python benchmarks/large_batches.py [--sizes 400 2000] [--repeats 7]

The examples are random 28 × 28 images in a ``Subset`` of a ``TensorDataset``. Each variant turns one optimization off.
Opacus uses hooks and physical batches of 128, indexes the tensors directly, and draws noise that is not secure.
"""

from __future__ import annotations

import statistics
import sys
import warnings
from collections.abc import Callable
from unittest.mock import patch

import torch
from foedus.client_sdk.dpsgd import convolution, sampling
from foedus.client_sdk.dpsgd.clipper import GhostClipper
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.losses import ClassificationLoss
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.training.loading import CPU, Batches
from foedus.plan import ExamplePrivacy
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import Workload, estimate_ratio, machine, sample_cpu_times
from torch import nn
from torch.utils.data import Subset, TensorDataset, default_collate

NUM_EXAMPLES, LEARNING_RATE, OPACUS_BATCH_SIZE = 12_000, 0.01, 128


def build_linear() -> nn.Module:
    """Return a linear classifier."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 10))


def build_cnn() -> nn.Module:
    """Return a tanh CNN with 26,000 parameters."""
    first = nn.Conv2d(1, 16, 8, 2, 2), nn.Tanh(), nn.MaxPool2d(2, 1)
    second = nn.Conv2d(16, 32, 4, 2), nn.Tanh(), nn.MaxPool2d(2, 1)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(512, 32), nn.Tanh(), nn.Linear(32, 10))


def make_step(model: nn.Module, rows: TensorDataset, size: int, at_once: int | None = None) -> Workload:
    """Return a foedus step."""
    optimizer, loss = torch.optim.SGD(model.parameters(), LEARNING_RATE), ClassificationLoss()
    data = Batches(Subset(rows, list(range(NUM_EXAMPLES))), size, default_collate, CPU)
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0), NUM_EXAMPLES, size, 1, 1.0)
    method = DpSgd(model, data, loss, loss.per_example, terms, GhostClipper(model), at_once)

    def step() -> None:
        method.differentiate(0, torch.randint(NUM_EXAMPLES, (size,)).numpy())
        optimizer.step()

    return step


def make_opacus_step(model: nn.Module, rows: TensorDataset, size: int) -> Workload:
    """Return an Opacus step."""
    wrapped, plain = GradSampleModule(model), torch.optim.SGD(model.parameters(), LEARNING_RATE)
    optimizer = DPOptimizer(plain, noise_multiplier=1.0, max_grad_norm=1.0, expected_batch_size=size)

    def step() -> None:
        parts = torch.split(torch.randint(NUM_EXAMPLES, (size,)), OPACUS_BATCH_SIZE)
        for part in parts:
            images, labels = rows[part]
            optimizer.signal_skip_step(part is not parts[-1])
            torch.autograd.backward(nn.functional.cross_entropy(wrapped(images), labels))
            optimizer.step()
            optimizer.zero_grad()

    return step


def list_steps(build: Callable[[], nn.Module], rows: TensorDataset, size: int) -> dict[str, Workload]:
    """Return the default step, its variants and that of Opacus."""
    step = make_step(build(), rows, size)
    return {
        "foedus": step,
        "Reading each example": patch.object(sampling, "gather_batch", lambda *_: None)(step),
        "Unfolding patches": patch.object(convolution, "_MIN_INDEXED", sys.maxsize)(step),
        "One physical batch": make_step(build(), rows, size, size),
        "Opacus": make_opacus_step(build(), rows, size),
    }


def main() -> None:
    """Print the default step's time per example, and the others' times relative to it."""
    parser = make_parser(__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[400, 2000], help="batch sizes")
    parser.add_argument("--repeats", type=int, default=7)
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Full backward hook")
    rows = TensorDataset(torch.rand(NUM_EXAMPLES, 1, 28, 28), torch.randint(10, (NUM_EXAMPLES,)))
    results, lines = [], []
    for name, build in {"linear": build_linear, "CNN": build_cnn}.items():
        for size in options.sizes:
            times = sample_cpu_times(list_steps(build, rows, size), options.repeats)
            own = times.pop("foedus")
            ratios = {variant: estimate_ratio(other, own)[0] for variant, other in times.items()}
            label, seconds = f"{name}, {size:,}", statistics.geometric_mean(own) / size
            results.append(make_row(label, seconds, ratios=ratios))
            lines.append([label, f"{seconds * 1e6:.0f} µs", *(f"{ratio:.2f}×" for ratio in ratios.values())])
    print_table(options, table(["Model and batch size", "Per example", *ratios], lines))
    if options.json:
        print_json("large_batches", vars(options), machine(), results)


if __name__ == "__main__":
    main()
