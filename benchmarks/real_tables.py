"""Compare default settings on real tables with scikit-learn, on the pooled records and at each site alone.

    python benchmarks/real_tables.py FOLDER --split validation --tasks credit --models network --epsilons 8 --seeds 3

"network" is a user's own MLP under the quickstart's plan. Without DP, the plan just has no [privacy]. It takes raw
columns through foedus.Standardize. With --scalers exact, the numbers are instead imputed and scaled by the pooled
training records, at no privacy cost. The no-code models and boosting have no survival loss.

Each run's verdict is checked against the exact figures of the records that its sites evaluated. For the models in
--adapt, the first run at ε = 8 is also adapted at every site. That takes minutes per task for the network.

Choose defaults with --split validation, and run --held-out only as a final check. A seed sets the initial weights and
the batches without DP. It changes neither the split nor the baselines, and the noise is not seeded.
"""

from __future__ import annotations

import argparse
import logging
import math
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from foedus.errors import FoedusError
from foedus.simulations import ledger
from support.real_data import baselines, federated
from support.real_data.flower_fedavg import predict_flower
from support.real_data.metrics import SCORE_NAMES, compute_metrics
from support.real_data.pooled_network import predict_pooled_network
from support.real_data.study import Study
from support.real_data.tasks import HELD_OUT, TASKS, Task, load_task
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine

Predictor = Callable[..., np.ndarray | Study]

BASELINES = {
    "pooled-linear": baselines.predict_linear,
    "pooled-boosting": baselines.predict_boosting,
    "pooled-network": predict_pooled_network,
    "alone-linear": baselines.predict_alone,
    "flower-fedavg": predict_flower,
}
MODELS = (*BASELINES, "network", "no-code-linear", "no-code-mlp")
DEFAULT_MODELS = [model for model in MODELS if model != "flower-fedavg"]
SURVIVAL_MODELS = ("pooled-linear", "pooled-network", "alone-linear", "network")
ADAPTED_EPSILON = 8
TABLES = {
    "Score: pooled / within sites": "{score:.3f} / {within_sites:.3f}",
    "Calibration: mean ratio / slope": "{mean_ratio:.2f} / {slope:.2f}",
    "Within sites: adapted / trained alone": "{adapted:.3f} / {alone:.3f}",
    "Claims of the verdicts: right / wrong": "{num_right} / {num_wrong}",
    "CPU seconds": "{seconds:.0f}",
}


def list_variants(model: str, options: argparse.Namespace) -> dict[str, Predictor]:
    if model == "network":
        predict = partial(federated.train_network, aggregator=options.aggregator)
        return {f"network, {scaler}": partial(predict, scaler=scaler) for scaler in options.scalers}
    return {model: partial(federated.train_no_code, is_linear=model == "no-code-linear")}


def list_runs(task: Task, options: argparse.Namespace) -> Iterator[tuple[str, list[Predictor], bool]]:
    """Yield the name of each model and ε, with a function for each seed and whether to adapt."""
    for model in options.models:
        if task.kind == "survival" and model not in SURVIVAL_MODELS:
            continue
        if model in BASELINES:
            yield model, [partial(BASELINES[model], new=task.select(options.split))], False
            continue
        for name, predict in list_variants(model, options).items():
            for epsilon in options.epsilons:
                privacy = f"ε = {epsilon:g}" if math.isfinite(epsilon) else "no DP"
                runs = [partial(predict, epsilon=epsilon, seed=seed) for seed in range(options.seeds)]
                yield f"{name}, {privacy}", runs, epsilon == ADAPTED_EPSILON and model in options.adapt


def measure(task: Task, runs: list[Predictor], split: str, *, adapts: bool) -> dict[str, Any]:
    """Return the metrics of each run and their means, or the first error."""
    train = task.select("train")
    new = task.select(split)
    start = time.process_time()
    results, verdicts, further = [], [], {}
    for predict in runs:
        try:
            study = predictions = predict(task, train)
            if isinstance(study, Study):
                predictions = study.predict(study.history.model, new)
        except FoedusError as error:
            return {"error": f"{type(error).__name__}: {error}"}
        if not np.isfinite(predictions).all():
            return {"error": "the predictions are not finite"}
        results.append(compute_metrics(task.kind, new, predictions))
        if isinstance(study, Study):
            verdicts.append(study.check_verdict())
            if adapts and not further:
                further = study.measure_adapted(new)
    if verdicts:
        further |= {f"num_{key}": sum(len(one[key]) for one in verdicts) for key in ("right", "wrong")}
        further["verdicts"] = verdicts
    means = {key: fmean(result[key] for result in results) for key in results[0]}
    return means | further | {"runs": results, "seconds": (time.process_time() - start) / len(runs)}


def format_cell(row: dict[str, Any], template: str) -> str:
    try:
        return template.format_map(row)
    except KeyError:
        return "failed" if "error" in row else ""


def format_table(rows: list[dict[str, Any]], title: str, template: str) -> str:
    """Return a table with a row for each model and a column for each task."""
    cells = {(row["model"], row["task"]): format_cell(row, template) for row in rows}
    tasks = dict.fromkeys(row["task"] for row in rows)
    models = dict.fromkeys(model for (model, _), cell in cells.items() if cell)
    return table([title, *tasks], [[model, *(cells.get((model, task), "") for task in tasks)] for model in models])


def parse_options() -> argparse.Namespace:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("folder", type=Path, help="has support2.csv, diabetic_data.csv and UCI_Credit_Card.csv, or .gz")
    parser.add_argument("--split", choices=("validation", "test"), default="test", help="the records to score on")
    parser.add_argument("--held-out", action="store_true", help=f"use the reserved tasks: {', '.join(HELD_OUT)}")
    parser.add_argument("--tasks", nargs="+", metavar="NAME", help=f"some of {', '.join(TASKS)}")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=DEFAULT_MODELS)
    parser.add_argument("--epsilons", nargs="+", type=float, default=[8, 1, math.inf], help="inf trains without DP")
    parser.add_argument("--seeds", type=int, default=1, help="runs of each federated model")
    parser.add_argument("--scalers", nargs="+", choices=("layer", "exact"), default=["layer"], help="for the network")
    parser.add_argument("--aggregator", default="robust", help="the network's aggregation rule")
    parser.add_argument("--adapt", nargs="*", choices=MODELS, default=["no-code-linear"], help="the models to adapt")
    options = parser.parse_args()
    tasks = HELD_OUT if options.held_out else TASKS
    options.tasks = options.tasks or list(tasks)
    if set(options.tasks) - set(tasks):
        parser.error(f"argument --tasks: choose from {', '.join(tasks)}")
    if options.seeds < 1:
        parser.error("argument --seeds: give 1 or more")
    return options


def main() -> None:
    options = parse_options()
    logging.disable(logging.WARNING)
    ledger.MAX_KEPT_BYTES = 0  # keeps only the first and the last model, which the verdict compares
    rows = []
    for name in options.tasks:
        task = load_task(name, options.folder)
        for model, runs, adapts in list_runs(task, options):
            row = make_row(f"{name}, {model}", task=name, model=model, metric=SCORE_NAMES[task.kind])
            row |= measure(task, runs, options.split, adapts=adapts)
            rows.append(row)
            print(
                row["name"],
                " | ".join(format_cell(row, one) for one in TABLES.values()),
                row.get("error", ""),
                file=sys.stderr,
            )
    marker = "held-out-tables" if options.held_out else "real-tables"
    publish(options, marker, "\n\n".join(format_table(rows, title, template) for title, template in TABLES.items()))
    if options.json:
        epsilons = [str(epsilon) for epsilon in options.epsilons]  # JSON has no infinity
        print_json("real_tables", vars(options) | {"epsilons": epsilons}, machine(), rows)


if __name__ == "__main__":
    main()
