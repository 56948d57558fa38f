"""Benchmark a DP-SGD step of ordinary programs against the fastest mode of Opacus.

    python benchmarks/private_steps.py [--only weibull minilm] [--series FOLDER] [--device cuda] [--page FILE]

A step collates, clips, adds noise and updates the weights. The sizes of its samples vary as those of Poisson samples
do. Timing starts after 20 steps, in which foedus traces and checks its graphs.

"default" is a task with only a loss, and "declared" adds ``example_losses`` where the program allows it. Times are
medians of interleaved steps: CPU time on one thread, or wall time on a GPU. Operators are those that are dispatched and
are not views; each would launch about one kernel.

``--series`` adds two programs on real sequences, whose files ``support/programs/series.py`` describes. They pad in
``collate``, and are also compared with padding in the dataset.
"""

from __future__ import annotations

import itertools
import logging
import statistics
import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from foedus.client_sdk.dpsgd.checks.validation import choose_path
from foedus.client_sdk.dpsgd.loading.sampling import LOOP
from foedus.client_sdk.dpsgd.loss.losses import Losses
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.task import DpSgdParameters
from foedus.client_sdk.training.batch_types import to_device
from foedus.client_sdk.training.loading import Batches
from foedus.plan import ExamplePrivacy
from opacus.grad_sample import wrap_model
from opacus.optimizers import DPOptimizer, DPOptimizerFastGradientClipping
from opacus.utils.fast_gradient_clipping_utils import DPTensorFastGradientClipping
from opacus.validators import ModuleValidator
from scipy.stats import poisson
from support.programs import HELD_OUT, PROGRAMS
from support.programs.large import LARGE
from support.programs.program import Program
from support.programs.series import PADDED, load_programs
from support.report import make_parser, make_row, print_json, print_table, publish, table
from support.timing import Workload, machine, time_interleaved
from torch.utils._python_dispatch import TorchDispatchMode

ALL = PROGRAMS | HELD_OUT | LARGE
BATCH_SIZE, LARGE_BATCH_SIZE = 256, 16
NUM_SIZES, WARM_UP = 5, 20
MODES = ("hooks", "ghost", "ew", "functorch")
COLUMNS = {
    "default_time": "Time, only `loss`",
    "default_operators": "Operators, only `loss`",
    "declared_time": "Time with `example_losses`",
}


class OperatorCount(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += not func.is_view
        return func(*args, **(kwargs or {}))


def draw_sizes(data: Batches) -> Iterator[int]:
    """Return the sizes of the samples: evenly spaced quantiles of a Poisson distribution, over and over."""
    return itertools.cycle(poisson.ppf((np.arange(NUM_SIZES) + 0.5) / NUM_SIZES, data.batch_size).astype(int).tolist())


def make_foedus_step(program: Program, data: Batches, *, declared: bool) -> tuple[Workload, DpSgd]:
    """Return a step and its method."""
    model, size = program.model().train().to(data.device), data.batch_size
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    each = program.example_losses if declared and program.separable else None
    path = choose_path(model, data, Losses(program.loss, each), None)
    terms = DpSgdParameters(ExamplePrivacy(noise_multiplier=1.0), 100 * size, size, WARM_UP, 1.0)
    method = DpSgd(
        model, data, program.loss, each, terms, path.build(model), path.at_once, writes_frozen=path.writes_frozen
    )

    sizes, numbers = draw_sizes(data), itertools.count()

    def step() -> None:
        optimizer.zero_grad()
        method.differentiate(next(numbers), np.arange(next(sizes)))
        optimizer.step()

    return step, method


def make_opacus_step(program: Program, data: Batches, mode: str) -> Workload:
    """Return a step, or raise if the mode does not support the program."""
    model = program.model().train()
    if not ModuleValidator.is_valid(model):
        model = ModuleValidator.fix(model)
    wrapped = wrap_model(model.to(data.device), mode, batch_first=True, loss_reduction="mean")
    sgd = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], 0.0)
    kind = DPOptimizerFastGradientClipping if mode == "ghost" else DPOptimizer
    optimizer = kind(sgd, noise_multiplier=1.0, max_grad_norm=1.0, expected_batch_size=data.batch_size)
    sizes = draw_sizes(data)

    def step() -> None:
        optimizer.zero_grad()
        batch = to_device(program.collate(data.examples[: next(sizes)]), data.device)
        if mode == "ghost":
            DPTensorFastGradientClipping(wrapped, optimizer, program.example_losses(wrapped, batch)).backward()
        else:
            program.loss(wrapped, batch).backward()
        optimizer.step()
        optimizer.zero_grad()  # frees the per-sample gradients

    step()
    return step


def finish(step: Workload, device: torch.device, count: int = NUM_SIZES) -> None:
    """Take steps and wait for the device."""
    for _ in range(count):
        step()
    if device.type == "cuda":
        torch.cuda.synchronize()


def measure(program: Program, device: torch.device, repeats: int, padded: Program | None = None) -> dict[str, Any]:
    """Return a program's row. It has no ratios to Opacus if no mode of Opacus runs the program."""
    name = program.name
    size = LARGE_BATCH_SIZE if name in LARGE else BATCH_SIZE
    data = Batches(program.draw(2 * size, 0), size, program.collate, device)
    default, method = make_foedus_step(program, data, declared=False)
    steps = {"default": default, "declared": make_foedus_step(program, data, declared=True)[0]}
    if padded is not None:
        padded_data = Batches(padded.draw(2 * size, 0), size, padded.collate, device)
        steps["padded"] = make_foedus_step(padded, padded_data, declared=False)[0]
    for mode in MODES:
        with suppress(Exception):
            steps[mode] = make_opacus_step(program, data, mode)
    for way in steps.keys() - MODES:
        finish(steps[way], device, WARM_UP - NUM_SIZES)
    timings = time_interleaved({way: partial(finish, step, device) for way, step in steps.items()}, repeats)
    seconds = {
        way: (timing.cpu if device.type == "cpu" else timing.wall) / NUM_SIZES for way, timing in timings.items()
    }
    peer = min(seconds.keys() & MODES, key=seconds.__getitem__, default=None)
    shapes = (shape for findings in method.plans.values() for shape in findings.shapes.values())
    path = max((plan.path for shape in shapes for plan in shape.plans.values()), default=LOOP)  # LOOP sorts last
    row = make_row(name, seconds["default"], path=path, peer=peer, declared_seconds=seconds["declared"])
    if padded is not None:
        row["padding_time"] = seconds["default"] / seconds["padded"]
    if peer is None:
        return row
    with OperatorCount() as ours:
        finish(default, device)
    with OperatorCount() as theirs:
        finish(steps[peer], device)
    times = {f"{way}_time": seconds[way] / seconds[peer] for way in ("default", "declared")}
    return row | times | {"default_operators": ours.count / theirs.count}


def format_ratios(row: dict[str, Any]) -> list[str]:
    """Return the cells for ``COLUMNS``."""
    return [f"{row[key]:.1f}" if key in row else "" for key in COLUMNS]


def summarise(rows: list[dict[str, Any]]) -> str:
    """Format the median and the worst of the programs that Opacus runs, and the large models."""
    compared = [row for row in rows if row["peer"]]
    summaries = {f"Median of {len(compared)} programs": statistics.median, "Highest": max} if compared else {}
    cells = [
        [label, *format_ratios({key: reduce(row[key] for row in compared) for key in COLUMNS})]
        for label, reduce in summaries.items()
    ]
    cells += [[row["name"], *format_ratios(row)] for row in compared if row["name"] in LARGE or "padding_time" in row]
    paddings = [f"{row['padding_time']:.1f} for {row['name']}" for row in rows if "padding_time" in row]
    looped = f"{sum(row['path'] == LOOP for row in rows)} of {len(rows)} programs run one example at a time."
    if paddings:
        looped += f" Relative to padding in the dataset, padding in `collate` takes {' and '.join(paddings)}."
    return f"{table(['Relative to Opacus', *COLUMNS.values()], cells)}\n\n{looped}"


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--only", nargs="*", choices=ALL, default=list(ALL), help="measure only these programs")
    parser.add_argument("--series", help="a folder with icu.npz and abstracts.csv.gz")
    parser.add_argument("--device", default="cpu", help="cpu or cuda")
    parser.add_argument("--repeats", type=int, default=3, help="number of measurements")
    options = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")  # Opacus' hooks warn at every step
    device = torch.device(options.device)
    hardware = torch.cuda.get_device_name(device) if device.type == "cuda" else "CPU"
    rows = [measure(ALL[name], device, options.repeats) for name in options.only]
    series = load_programs(Path(options.series)) if options.series else {}
    rows += [
        measure(one, device, options.repeats, series[name + PADDED])
        for name, one in series.items()
        if name + PADDED in series
    ]
    cells = [
        [row["name"], row["path"], f"{1000 * row['seconds']:.0f}", row["peer"] or "fails", *format_ratios(row)]
        for row in rows
    ]
    print_table(options, f"PyTorch {torch.__version__} on {hardware}")
    print_table(options, table(["Program", "Path", "ms", "Fastest mode of Opacus", *COLUMNS.values()], cells))
    publish(options, "steps", summarise(rows))
    if options.json:
        print_json("private_steps", vars(options), machine() | {"device": hardware}, rows, indent=2)


if __name__ == "__main__":
    main()
