"""Benchmark test accuracy with Byzantine sites, for each aggregation rule and attack.

    python benchmarks/robust_accuracy.py --data FOLDER [--tables alike dirichlet ...] [--page FILE] [--json]

FOLDER holds the four IDX files of MNIST or Fashion-MNIST. Without it, a short smoke test runs on scikit-learn's digits.
The table "alike" uses IID data, "dirichlet" non-IID data, and "bucketing" the setup of Karimireddy, He and Jaggi 2022
with an MLP. "bucketing-cnn" repeats its ALIE column with their CNN at a quarter of the width. For 4 to 10 sites
and for DP-SGD, see robust_few_sites.py.

With 20 sites, training takes 300 steps with batch size 32, learning rate 0.02 and local momentum 0.9. The published
setup takes 600 steps with learning rate 0.01. Centered clipping has no default radius, so it gets that of ``CLIP``.
"""

from __future__ import annotations

import argparse
import os
import platform
import statistics
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from foedus.aggregators import rule
from foedus.errors import TooFewUpdates
from foedus.simulations.datasets.images import Images
from foedus.simulations.partitions import dirichlet, iid
from foedus.simulations.partitions.partitioners import Indices
from support.charts import draw_heatmap
from support.images import load_dataset
from support.processes import make_pool
from support.report import make_parser, make_row, print_json, table, update_page
from support.training import AttackSpec, Training, final_accuracy

Parameters = dict[str, Any]

# About the norm of an update at initialisation.
CLIP = 10.0

# Parameters in addition to f, which every rule except the mean takes.
RULES: dict[str, Parameters] = {
    "mean": {},
    "krum": {},
    "multi-krum": {},
    "bulyan": {},
    "median": {},
    "trimmed-mean": {},
    "meamed": {},
    "geometric-median": {},
    "centered-clipping": {"clip": CLIP},
    "mda": {},
    "dnc": {},
    "fltrust": {},
    "foolsgold": {},
    "nnm + krum": {},
    "nnm + trimmed-mean": {},
    "nnm + geometric-median": {},
    "bucketing + median": {},
    "bucketing + geometric-median": {},
    "bucketing + centered-clipping": {"clip": CLIP},
}

ATTACKS = {
    "none": AttackSpec("none", {}),
    "label flip": AttackSpec("label-flip", {}),
    "sign flip": AttackSpec("sign-flip", {}),
    "IPM 0.1": AttackSpec("ipm", {"epsilon": 0.1}),
    "IPM 10": AttackSpec("ipm", {"epsilon": 10.0}),
    "ALIE 1.5": AttackSpec("alie", {"z": 1.5}),
    "mimic": AttackSpec("mimic", {}),
    "Gaussian": AttackSpec("gaussian", {}),
    "min-max": AttackSpec("min-max", {}),
    "min-sum": AttackSpec("min-sum", {}),
}

# Rule settings and attacks from the code of Karimireddy, He and Jaggi (2022), with the accuracies in percent from
# their released logs (momentum 0.9, three seeds).
PUBLISHED_RULES: dict[str, Parameters] = {
    f"{pre}{name}": parameters
    for name, parameters in {
        "krum": {},
        "median": {},
        "geometric-median": {"iterations": 8},
        "centered-clipping": {"clip": 100.0, "iterations": 3},
    }.items()
    for pre in ("", "bucketing + ")
}
PUBLISHED_ATTACKS = {name: ATTACKS[name] for name in ("label flip", "sign flip", "mimic", "IPM 0.1")} | {
    "ALIE": AttackSpec("alie", {})
}
PUBLISHED: dict[str, dict[str, float]] = {
    rule_name: dict(zip(PUBLISHED_ATTACKS, figures, strict=True))
    for rule_name, figures in {
        "krum": (1.0, 10.0, 29.0, 10.0, 11.4),
        "bucketing + krum": (43.3, 25.5, 64.8, 46.8, 10.1),
        "median": (50.6, 42.9, 57.2, 36.2, 9.9),
        "bucketing + median": (70.6, 63.8, 76.5, 59.3, 46.3),
        "geometric-median": (95.8, 82.8, 85.9, 13.5, 11.4),
        "bucketing + geometric-median": (97.4, 96.8, 97.1, 95.9, 91.7),
        "centered-clipping": (97.6, 97.6, 97.8, 97.6, 98.0),
        "bucketing + centered-clipping": (97.7, 97.7, 97.8, 97.7, 98.0),
    }.items()
}


@dataclass(frozen=True, slots=True)
class Table:
    """Settings of one table of rules by attacks.

    Attributes:
        num_sites: The number of sites, including attackers.
        split: The data partition: "alike" (IID), "dirichlet" or "by-label".
        seeds: The number of runs to average per cell.
        published: The published accuracy in percent, by rule and attack.
    """

    num_sites: int
    num_attackers: int
    split: str
    rules: Mapping[str, Parameters]
    attacks: Mapping[str, AttackSpec]
    training: Training
    seeds: int
    published: Mapping[str, Mapping[str, float]] = field(default_factory=dict)


DEFAULT_TRAINING = Training(steps=300, batch=32, learning_rate=0.02, momentum=0.9, attacker_momentum=True, seed=0)
PUBLISHED_TRAINING = replace(DEFAULT_TRAINING, steps=600, learning_rate=0.01, attacker_momentum=False)
CNN_TRAINING = replace(PUBLISHED_TRAINING, channels=(8, 16), hidden=(32,))
TABLES = {
    "alike": Table(20, 4, "alike", RULES, ATTACKS, DEFAULT_TRAINING, seeds=1),
    "dirichlet": Table(20, 4, "dirichlet", RULES, ATTACKS, DEFAULT_TRAINING, seeds=1),
    "bucketing": Table(25, 5, "by-label", PUBLISHED_RULES, PUBLISHED_ATTACKS, PUBLISHED_TRAINING, 3, PUBLISHED),
    "bucketing-cnn": Table(
        25, 5, "by-label", PUBLISHED_RULES, {"ALIE": AttackSpec("alie", {"ddof": 1})}, CNN_TRAINING, 1, PUBLISHED
    ),
}
ALPHA = 0.1


@dataclass(frozen=True, slots=True)
class Run:
    """One rule, one attack, one seed."""

    table: str
    rule: str
    attack: str
    seed: int


def main() -> None:
    """Train every cell of the tables and print."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--data", type=Path, help="a folder with four idx files")
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=list(TABLES), help="tables to compute")
    parser.add_argument("--rules", nargs="+", help="run only these rules")
    parser.add_argument("--attacks", nargs="+", help="run only these attacks")
    parser.add_argument("--steps", type=int, help="training steps per run; default 20 without --data")
    parser.add_argument("--seeds", type=int, help="runs per cell; default 1 without --data")
    parser.add_argument("--processes", type=int, default=os.cpu_count(), help="parallel worker processes")
    options = parser.parse_args()
    if not options.data:
        options.steps, options.seeds = options.steps or 20, options.seeds or 1
    images = load_dataset(options.data)
    tables = {name: _apply_options(TABLES[name], options) for name in options.tables}
    results = {name: [] for name in tables}
    for name, row in measure(tables, options.data, options.processes):
        results[name].append(row)
        if not options.json:
            print(f"{name}: {row['name']}: {_percent(row['accuracy'])} % in {row['seconds']:.0f} s", flush=True)
    if options.page:
        for name, rows in results.items():
            if tables[name].published:
                update_page(options.page, name, format_table(tables[name], rows))
            else:
                draw_chart(options.page, name, tables[name], {row["name"]: row["accuracy"] for row in rows})
    if options.json:
        rows = [{**row, "name": f"{name}: {row['name']}"} for name, table_rows in results.items() for row in table_rows]
        _print_result(images, tables, rows)


def measure(tables: dict[str, Table], data: Path | None, processes: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the table name and result row of each cell."""
    runs = [
        Run(name, rule_name, attack, seed)
        for name, spec in tables.items()
        for rule_name in spec.rules
        for attack in spec.attacks
        for seed in range(spec.seeds)
    ]
    with make_pool(processes, _prepare, data, tables) as executor:
        samples: list[tuple[float | None, float]] = []
        for run, outcome in zip(runs, executor.map(_train, runs), strict=True):
            samples.append(outcome)
            if len(samples) < tables[run.table].seeds:
                continue
            accuracies = [accuracy for accuracy, _ in samples if accuracy is not None]
            accuracy = statistics.mean(accuracies) if accuracies else None
            total = sum(seconds for _, seconds in samples)
            yield run.table, make_row(f"{run.rule}, {run.attack}", total, accuracy=accuracy, accuracies=accuracies)
            samples = []


_prepared: dict[str, Any] = {}


def _prepare(data: Path | None, tables: dict[str, Table]) -> None:
    _prepared.update(images=load_dataset(data), tables=tables)


def _train(run: Run) -> tuple[float | None, float]:
    """Return the accuracy (None if the rule needs more sites) and the CPU seconds of one run."""
    spec, images = _prepared["tables"][run.table], _prepared["images"]
    aggregator = rule(**make_aggregator_settings(run.rule, spec.rules[run.rule], spec.num_attackers))
    try:
        aggregator.require(spec.num_sites)
    except TooFewUpdates:
        return None, 0.0
    started = time.process_time()
    training, attack, f = replace(spec.training, seed=run.seed), spec.attacks[run.attack], spec.num_attackers
    accuracy = final_accuracy(images, partition(images, spec, run.seed), f, attack, aggregator, training)
    return accuracy, time.process_time() - started


def make_aggregator_settings(name: str, parameters: Parameters, f: int) -> Parameters:
    """Return the aggregator's settings for a row name such as "bucketing + krum"."""
    *pre, last = name.split(" + ")
    return {"name": last, "pre": pre, **({} if last == "mean" else {"f": f}), **parameters}


def partition(images: Images, spec: Table, seed: int) -> list[Indices]:
    """Return each site's image indices, with the attackers last."""
    labels_N, rng = images.train.labels_N, np.random.default_rng(seed)
    match spec.split:
        case "alike":
            return iid(len(labels_N), spec.num_sites, rng)
        case "dirichlet":
            return dirichlet(labels_N, spec.num_sites, rng, ALPHA)
        case _:
            # As in the paper: honest sites get label-sorted shards, and attackers get IID data.
            num_honest = spec.num_sites - spec.num_attackers
            attackers = iid(len(labels_N), num_honest, rng)[: spec.num_attackers]
            return [*np.array_split(np.argsort(labels_N, kind="stable"), num_honest), *attackers]


def format_table(spec: Table, rows: list[dict[str, Any]]) -> str:
    """Format the accuracies in percent as Markdown, with published values in brackets."""
    figures = {row["name"]: _percent(row["accuracy"]) for row in rows}

    def cell(rule_name: str, attack: str) -> str:
        reference = spec.published.get(rule_name, {}).get(attack)
        return figures[f"{rule_name}, {attack}"] + ("" if reference is None else f" ({reference})")

    return table(["", *spec.attacks], [[name, *(cell(name, attack) for attack in spec.attacks)] for name in spec.rules])


def draw_chart(page: Path, name: str, spec: Table, accuracies: Mapping[str, float | None]) -> None:
    """Draw a table without published values as a heatmap. The keys of ``accuracies`` are "rule, attack"."""
    percent = {cell: accuracy and 100 * accuracy for cell, accuracy in accuracies.items()}
    rows = {
        rule_name: {attack: percent[f"{rule_name}, {attack}"] for attack in spec.attacks} for rule_name in spec.rules
    }
    title = f"Test accuracy (%) by attack, {'IID' if spec.split == 'alike' else 'non-IID'} data"
    draw_heatmap(page.with_name(f"rules-{name}.svg"), title, rows, (20, 85))


def _percent(accuracy: float | None) -> str:
    return "–" if accuracy is None else f"{100 * accuracy:.1f}"


def _apply_options(spec: Table, options: argparse.Namespace) -> Table:
    def select(named: Mapping[str, Any], names: list[str] | None) -> dict[str, Any]:
        return {name: value for name, value in named.items() if names is None or name in names}

    return replace(
        spec,
        rules=select(spec.rules, options.rules),
        attacks=select(spec.attacks, options.attacks),
        training=replace(spec.training, steps=options.steps or spec.training.steps),
        seeds=options.seeds or spec.seeds,
    )


def _print_result(images: Images, tables: dict[str, Table], rows: list[dict[str, Any]]) -> None:
    params = {
        name: {
            "sites": spec.num_sites,
            "attackers": spec.num_attackers,
            "split": spec.split,
            "seeds": spec.seeds,
            **{key: value for key, value in asdict(spec.training).items() if key != "seed"},
        }
        for name, spec in tables.items()
    }
    machine = {"cores": os.cpu_count(), "python": platform.python_version(), "torch": torch.__version__}
    print_json("robust_accuracy", {"data": images.name, **params}, machine, rows)


if __name__ == "__main__":
    main()
