"""Train on either side of the noise limit, and compare each model with the largest site's own.

    python benchmarks/noise_limit.py --page docs/results/privacy.md

Four unequal sites share some of scikit-learn's digits, and simulate the default plan. Another 360 are the test set.
"""

from __future__ import annotations

import logging
import platform
import statistics
import sys
from functools import partial
from itertools import product

import foedus
import torch
from foedus.planning.noise_limit import compare_noise, measure_model
from foedus.simulations.datasets.images import load_images
from sklearn.linear_model import LogisticRegression
from support.report import make_parser, make_row, print_json, publish, table
from support.tuning_tasks import Problem, deal
from torch import nn

SHARES = (0.47, 0.23, 0.19, 0.11)


def build_mlp(width: int) -> nn.Module:
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10))


MODELS = {"linear": partial(nn.Linear, 64, 10), "mlp-32": partial(build_mlp, 32), "mlp-512": partial(build_mlp, 512)}


def measure(model: str, size: int, seeds: int) -> dict[str, float]:
    """Return the noise relative to the limit, the mean test accuracy, and that of the largest site's regression."""
    data = load_images("digits")
    train, test = ([torch.from_numpy(one.pixels_NP), torch.from_numpy(one.labels_N)] for one in (data.train, data.test))
    problem = Problem(MODELS[model], deal(train[0][:size], train[1][:size], SHARES), (test[0], test[1]))
    tasks, scores = problem.build_tasks(), []
    for seed in range(seeds):
        history = foedus.simulate(tasks, {"name": "p", "task": "tuning", "seed": seed, "evaluation": {"every": 0}})
        scores.append(problem.score(tasks["site-0"].load_module(history.model)))
    layout, sizes = history.model.layout, [len(labels) for _, labels in problem.sites]
    return {
        "values": layout.num_trainable,
        "noise": compare_noise(history.spec.plan, measure_model(layout), sizes),
        "accuracy": statistics.mean(scores),
        "alone": LogisticRegression(max_iter=1000).fit(*problem.sites[0]).score(*test),
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--sizes", nargs="+", type=int, default=[40, 80, 160, 320, 640], help="records at all sites")
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    rows, cells = [], {}
    for model, size in product(options.models, options.sizes):
        row = make_row(f"{model}, {size}", **measure(model, size, options.seeds))
        rows.append(row)
        print(row, file=sys.stderr, flush=True)
        cell = f"{row['accuracy']:.2f} ({row['noise']:.1f})"
        cells.setdefault(f"{model}, {row['values']:,} values", []).append(f"**{cell}**" if row["noise"] > 1 else cell)
    cells["Largest site's own regression"] = [f"{row['alone']:.2f}" for row in rows[: len(options.sizes)]]
    header = ["Training records", *map(str, options.sizes)]
    publish(options, "noise-limit", table(header, [[name, *line] for name, line in cells.items()]))
    if options.json:
        print_json("noise_limit", vars(options), {"platform": platform.platform()}, rows)


if __name__ == "__main__":
    main()
