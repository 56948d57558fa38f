"""Measure how often a private run is paused although it works, and how often a broken one is not.

    python benchmarks/pauses.py [--trials 200] [--runs 2] [--json]

The first table draws the statistics of round 1 with seeded noise. The second simulates whole runs.
"""

from __future__ import annotations

import logging
import math
from typing import Any

import numpy as np
import torch
from foedus import TorchTask, simulate
from foedus.algorithms.private_training.automatic import FIRST_SHARE
from foedus.algorithms.tuning.statistics import Floats, RecordGradient, encode_record, lacks_signal
from foedus.models.layout import infer_layout
from foedus.models.structure import find_structure
from foedus.privacy.accounting.calibration import find_noise_multiplier
from sklearn.datasets import load_digits
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine
from torch import nn
from torch.nn.functional import cross_entropy

EPSILONS = (1, 2, 4, 8)
FEDERATIONS = ((20, 40, 90), (50, 120, 400), (30, 60, 100, 200, 500), (300, 800, 2000))  # the sites' numbers of records
ATTACKS = ("zeros", "negative", "mirrored")
WIDTH = 16
STRUCTURE = find_structure(infer_layout({"weight": np.zeros((2, WIDTH)), "bias": np.zeros(2)}))


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--trials", type=int, default=200, help="draws of round 1 per cell")
    parser.add_argument("--runs", type=int, default=2, help="simulated runs per federation, ε and rule")
    parser.add_argument("--epsilons", type=float, nargs="+", default=EPSILONS, help="budgets to try")
    options = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    first, runs = [], []
    for epsilon in options.epsilons:
        for sizes in FEDERATIONS:
            rates = measure_first_round(sizes, epsilon, options.trials)
            first.append(make_row(f"ε = {epsilon:g}; {', '.join(map(str, sizes))}", rates=rates))
        runs.append(make_row(f"ε = {epsilon:g}", counts=measure_runs(epsilon, options.runs)))
    heads = ["Records by site", "False, mean", "False, robust", "False, attacked", "Missed, mean", "Missed, robust"]
    cells = [[row["name"], *(f"{rate:.1%}" for rate in row["rates"])] for row in first]
    print_table(options, table(heads, cells))
    cells = [[row["name"], *(f"{part} of {whole}" for part, whole in row["counts"])] for row in runs]
    print_table(options, table(["Budget", "False", "Missed"], cells))
    if options.json:
        print_json("pauses", vars(options), machine(), first + runs)


def draw_statistics(size: int, rng: np.random.Generator) -> Floats:
    """Return the exact mean statistics of a site, whose features have a scale of their own."""
    inputs = rng.normal(size=(size, WIDTH)) * rng.lognormal(0, 0.5) * rng.lognormal(0, 0.5, (size, 1))
    losses = np.logaddexp(0, inputs @ rng.normal(size=WIDTH) / 4)
    errors = -math.sqrt(2) * np.expm1(-losses)
    norms = {"bias": errors, "head": errors * np.linalg.norm(inputs, axis=1)}
    (head,) = STRUCTURE.layers
    record = RecordGradient(losses, norms, {head: errors}, {head: inputs})
    return np.asarray(encode_record(STRUCTURE, record, initial=True).mean(axis=0))


def measure_first_round(sizes: tuple[int, ...], epsilon: float, trials: int) -> list[float]:
    """Return the rates of the first table. Those under attack are of the worst attack by the worst site."""
    rng, count = np.random.default_rng(0), len(sizes)
    deviations = find_noise_multiplier(epsilon, 1e-5, 1.0, 1) / math.sqrt(FIRST_SHARE) / np.array(sizes)

    def pauses(statistics: Floats, stated: Floats, *, robust: bool) -> bool:
        mean, deviation = np.average(statistics, 0, sizes), np.average(stated, weights=sizes)
        if robust:
            mean, deviation = np.median(statistics, 0), np.median(stated)
        return lacks_signal(STRUCTURE, mean, deviation / math.sqrt(count), initial=True, robust=robust)

    honest, attacked = np.zeros(4), np.zeros((count, len(ATTACKS)))
    for _ in range(trials):
        exact = np.stack([draw_statistics(min(size, 200), rng) for size in sizes])
        noise = rng.normal(size=exact.shape) * deviations[:, None]
        honest += [pauses(one, deviations, robust=robust) for one in (exact + noise, noise) for robust in (False, True)]
        for site, attack in np.ndindex(attacked.shape):
            sent, stated = exact + noise, deviations * (np.arange(count) != site)
            # "mirrored" knows the others' histograms, and pulls down only their peaks.
            sent[site] = (0.0, -1e6, -1e6 * (exact.mean(0) > 0.01))[attack]
            attacked[site, attack] += pauses(sent, stated, robust=True)
    false_mean, false_robust, caught_mean, caught_robust = honest / trials
    return [false_mean, false_robust, attacked.max() / trials, 1 - caught_mean, 1 - caught_robust]


def measure_runs(epsilon: float, runs: int) -> list[tuple[int, int]]:
    """Return the false pauses among runs with automatic settings, and the missed ones among runs that diverge."""
    false, missed = [], []
    for seed in range(runs):
        for sizes in FEDERATIONS[1:3]:
            for rule in ("mean", "robust"):
                false.append(is_paused(sizes, epsilon, rule, seed))
                missed.append(not is_paused(sizes, epsilon, rule, seed, diverges=True))
    return [(sum(false), len(false)), (sum(missed), len(missed))]


def is_paused(sizes: tuple[int, ...], epsilon: float, rule: str, seed: int, *, diverges: bool = False) -> bool:
    """Simulate six rounds on the digits. A squared loss diverges if the learning rate is far too high."""
    pixels, digits = load_digits(return_X_y=True)
    order = np.random.default_rng(seed).permutation(len(digits))
    records = list(zip(torch.tensor(pixels[order] / 16).float(), torch.tensor(digits[order] % 2), strict=True))

    def compute_losses(model: nn.Module, batch: Any) -> torch.Tensor:
        if diverges:
            return (model(batch[0])[:, 0] - batch[1]) ** 2
        return cross_entropy(model(batch[0]), batch[1], reduction="none")

    def build_task(start: int, size: int) -> TorchTask:
        return TorchTask(
            name="digits",
            model=lambda: nn.Linear(64, 2),
            loss=lambda model, batch: compute_losses(model, batch).mean(),
            example_losses=compute_losses,
            train_data=lambda: records[start : start + size],
            test_data=lambda: records[start + size : start + size * 3 // 2],
        )

    tasks = {f"site-{n}": build_task(sum(sizes[:n]) * 3 // 2, size) for n, size in enumerate(sizes)}
    privacy = {"tune": "auto", "target_epsilon": epsilon}
    evaluation = {"privacy": {"bounds": {"loss": (0, 5)}, "target_epsilon": epsilon}}
    settings: dict[str, Any] = {"training": {"learning_rate": 100.0}} if diverges else {}
    history = simulate(tasks, rounds=6, aggregator=rule, privacy=privacy, evaluation=evaluation, seed=seed, **settings)
    return len(history.rounds) < 6


if __name__ == "__main__":
    main()
