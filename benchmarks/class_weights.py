"""Measure the recall and the specificity of a rare class under DP-SGD with class weights.

    python benchmarks/class_weights.py [--seeds 3] [--tasks NAME ...] [--json]

Five unequal sites train a linear model with the robust rule, at ε = 8 with ``privacy.tune = "auto"``.
The weights are the inverse of the classes' frequencies.
"""

from __future__ import annotations

import logging
from typing import Any

import numpy as np
import torch
from foedus import TorchTask, simulate
from sklearn.datasets import load_digits
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

SITE_FRACTIONS = (0.35, 0.25, 0.2, 0.12, 0.08)
TASKS = {"synthetic, 5%": 19.0, "synthetic, 1%": 99.0, "digit 8, 10%": 9.0}  # with the weight of the rare class
METHODS = ("Weights, no DP", "Weights, DP-SGD", "No weights, DP-SGD")


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--seeds", type=int, default=3, help="runs to average")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS), metavar="NAME", help="tasks to run")
    options = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    rows = []
    for name in options.tasks:
        scores = [np.mean([measure(name, method, seed) for seed in range(options.seeds)], 0) for method in METHODS]
        rows.append(make_row(name, scores=np.array(scores).tolist()))
    cells = [[row["name"], *(f"{recall:.2f} / {other:.2f}" for recall, other in row["scores"])] for row in rows]
    publish(options, "class-weights", table(["Task and prevalence", *METHODS], cells))
    if options.json:
        print_json("class_weights", vars(options), machine(), rows)


def load(name: str, seed: int) -> tuple[Tensor, Tensor, int]:
    """Return the features, the labels and the number of training records, which come first."""
    generator = torch.Generator().manual_seed(seed)
    if name.startswith("digit"):
        pixels, digits = load_digits(return_X_y=True)
        order = torch.randperm(len(digits), generator=generator)
        return torch.tensor(pixels / 16).float()[order], torch.tensor(digits == 8).long()[order], 1200
    values = torch.randn(23_000, 5, generator=generator)
    risks = values[:, 0] + 0.7 * values[:, 4]
    return values[:, :4], (risks > risks.quantile(1 - 1 / (1 + TASKS[name]))).long(), 3000


def measure(name: str, method: str, seed: int) -> tuple[float, float]:
    """Return the recall and the specificity of one run."""
    features, labels, size = load(name, seed)
    weight = None if method.startswith("No weights") else torch.tensor([1.0, TASKS[name]])

    def score(model: nn.Module, _batches: object) -> dict[str, float]:
        correct, is_rare = (model(features[size:]).argmax(1) == labels[size:]).float(), labels[size:] == 1
        return {"recall": float(correct[is_rare].mean()), "specificity": float(correct[~is_rare].mean())}

    def build_task(indices: np.ndarray) -> TorchTask:
        return TorchTask(
            name="rare",
            model=lambda: nn.Linear(features.shape[1], 2),
            loss=lambda model, batch: cross_entropy(model(batch[0]), batch[1], weight),
            example_losses=lambda model, batch: cross_entropy(model(batch[0]), batch[1], weight, reduction="none"),
            train_data=lambda: list(zip(features[indices], labels[indices], strict=True)),
            test_data=lambda: [(features[-1], labels[-1])],
            metrics=score,
            public_class_weights=True,
        )

    parts = np.split(np.arange(size), (np.cumsum(SITE_FRACTIONS[:-1]) * size).astype(int))
    settings: dict[str, Any] = {"rounds": "auto", "privacy": {"tune": "auto", "target_epsilon": 8}}
    if method.endswith("no DP"):
        settings = {"rounds": 6, "training": {"epochs": 3, "learning_rate": 0.2, "batch_size": 128}}
    tasks = {f"site-{number}": build_task(part) for number, part in enumerate(parts)}
    history = simulate(tasks, protection="auto", aggregator="robust", seed=seed, **settings)
    metrics = history.rounds[-1].metrics
    return metrics["recall"], metrics["specificity"]


if __name__ == "__main__":
    main()
