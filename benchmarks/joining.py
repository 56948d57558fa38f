"""Compare each site's federated and adapted models with training alone and pooled, as ``foedus.simulate_gain`` does.

    python benchmarks/joining.py --notes FOLDER --page docs/results/demos.md

FOLDER holds MTS-Dialog. Encoder outputs, federated models and results stay in --cache; delete them to measure again.
As a check on training alone, each site also fits scikit-learn's logistic regression with a cross-validated penalty.
The task "pretrained-images" needs timm, so run it first in the environment of `make test-newest`.
"""

from __future__ import annotations

import argparse
import json
import logging
from pathlib import Path
from typing import Any

import foedus
import numpy as np
import torch
from foedus.examples.heart.scaling import expected_scaling
from foedus.models.modelfile import Model, ModelFile, write_model
from foedus.simulations.gain import compare_models
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV, KFold
from support.joining_tasks import STUDIES, Study
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine

MODELS = ("alone", "federated", "adapted", "pooled")
SLOW_TASKS = ("language",)  # it uses only the first seed
INVERSE_PENALTIES = (0.03, 0.1, 0.3, 1, 3, 10, 30, 100)


def federate(study: Study, initial: Model, seed: int, path: Path) -> Model:
    """Return the model of the quickstart's plan, which is simulated once."""
    if not path.exists():
        plan = {"privacy": {"target_epsilon": study.epsilon}, "evaluation": {"every": 0}, "seed": seed}
        write_model(path, foedus.simulate(study.sites | study.attackers, plan, model=initial).model)
    return ModelFile.open(path).view()


def score_reference(task: foedus.TorchTask) -> float:
    """Return the held-out accuracy of a logistic regression that is tuned by five-fold cross-validation."""
    inputs, labels, test_inputs, test_labels = (
        tensor.numpy() for data in (task.train_data(), task.test_data()) for tensor in data.tensors
    )
    if task.name == "heart":
        scaling = expected_scaling()
        inputs, test_inputs = ((one - scaling.mean_F) / scaling.deviation_F for one in (inputs, test_inputs))
    if np.sum(labels != np.median(labels)) < 2:  # some fold would have one class
        return float(np.mean(test_labels == np.median(labels)))
    folds = KFold(5, shuffle=True, random_state=0)
    search = GridSearchCV(LogisticRegression(max_iter=1000), {"C": INVERSE_PENALTIES}, cv=folds)
    return float(search.fit(inputs, labels).score(test_inputs, test_labels))


def measure(study: Study, seed: int, path: Path) -> dict[str, Any]:
    """Return a list over the sites for each model, and for the gain over training alone with its interval."""
    pooled = study.pool()
    initial = pooled.initial(seed)
    federated = {study.epsilon: federate(study, initial, seed, path)}
    gain = compare_models(study.sites, pooled, initial, federated, study.metric)
    result: dict[str, Any] = {name: list(sites.values()) for name, sites in gain.scores[study.epsilon].items()}
    comparisons = gain.comparisons[study.epsilon].values()
    gains = [one.gains.get("alone", {}).get(study.metric) for one in comparisons]
    return result | {
        "metric": study.metric,
        "sizes": [len(task.train_data()) for task in study.sites.values()],
        "chosen": [one.chosen for one in comparisons],
        "gain": [(one.value, one.low, one.high) if one else (0, 0, 0) for one in gains],
        "reference": [score_reference(task) for task in study.sites.values() if study.metric == "accuracy"],
    }


def format_tables(results: dict[str, list[dict[str, Any]]]) -> str:
    """Format the mean and the range over the sites of all seeds."""
    scores = []
    gains = []
    for name, runs in results.items():
        sites = {key: np.concatenate([run[key] for run in runs]) for key in (*MODELS, "gain", "reference")}
        if runs[0]["metric"] == "loss":
            scores.append([name, "all (loss)", *(summarise(sites[model][:, 1], ".2f") for model in MODELS)])
            losers = sites["gain"][:, 1] > 0.01
            cells = [f"{summarise(-sites['gain'][:, 0], '+.2f', ' to ')} (fall in loss)", ""]
        else:
            for column, mix in enumerate(("own", "all")):
                scores.append([name, mix, *(summarise(100 * sites[model][:, column], ".1f") for model in MODELS)])
            losers = sites["gain"][:, 2] < -0.01
            differences = sites["gain"][:, 0], sites["adapted"][:, 0] - sites["reference"]
            cells = [summarise(100 * one, "+.1f", " to ") for one in differences]
        gains.append([name, cells[0], f"{losers.sum()} of {len(losers)}", cells[1]])
    headings = ("Task", "Gain over training alone", "Sites that clearly lose", "Gain over scikit-learn")
    return f"{table(('Task', 'Cases', *map(str.capitalize, MODELS)), scores)}\n\n{table(headings, gains)}"


def summarise(values: np.ndarray, spec: str, separator: str = "–") -> str:
    return f"{values.mean():{spec}} ({values.min():{spec}}{separator}{values.max():{spec}})"


def parse_arguments() -> argparse.Namespace:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--tasks", nargs="+", choices=list(STUDIES), default=list(STUDIES))
    parser.add_argument("--sites", type=int, default=8, help="number of hospitals with diagnoses")
    parser.add_argument("--alpha", type=float, default=0.5, help="their Dirichlet concentration; 1000 is close to IID")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2], help="seeds of the partition")
    parser.add_argument("--split", choices=("validation", "test"), default="test", help="split to report")
    parser.add_argument("--notes", type=Path, default=Path("mts-dialog"), help="the folder of MTS-Dialog")
    parser.add_argument("--cache", type=Path, default=Path("build/joining"), help="folder for finished work")
    return parser.parse_args()


def main() -> None:
    options = parse_arguments()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    options.cache.mkdir(parents=True, exist_ok=True)
    results: dict[str, list[dict[str, Any]]] = {name: [] for name in options.tasks}
    for name, runs in results.items():
        for seed in options.seeds[:1] if name in SLOW_TASKS else options.seeds:
            path = options.cache / f"{name}-{options.sites}-{options.alpha}-{options.split}-{seed}.json"
            if not path.exists():
                result = measure(STUDIES[name](options, seed), seed, path.with_suffix(".safetensors"))
                path.write_text(json.dumps(result))
            runs.append(make_row(f"{name}, seed {seed}", **json.loads(path.read_text())))
    publish(options, "joining", format_tables(results))
    if options.json:
        print_json("joining", vars(options), machine(), [run for runs in results.values() for run in runs])


if __name__ == "__main__":
    main()
