"""Compare a private GRU on real intensive care stays with each unit's own logistic regression.

    python benchmarks/real_series.py FOLDER/icu.npz

support/programs/series.py describes the file, which must also have each stay's ``unit``. Each type of unit is a site,
and trains on 60% of its stays with the quickstart's plan at ε = 8. Another 25% are the test set. The regression reads
each measurement's last value, mean and frequency, and has a cross-validated penalty.
"""

from __future__ import annotations

import argparse
import logging
from pathlib import Path
from typing import Any

import foedus
import numpy as np
import torch
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from support.programs.program import binary_cross_entropy
from support.programs.series import StayGRU, pad_stays, read_stays

Sites = dict[str, list[Any]]


def split_stays(path: Path) -> tuple[Sites, Sites]:
    """Return each unit's training and test stays."""
    data = np.load(path)
    is_kept = np.isfinite(data["series"]).any(axis=(0, 2))  # as in read_stays
    draws = np.random.default_rng(0).random(len(is_kept))
    train: Sites = {}
    test: Sites = {}
    for stay, unit, draw in zip(read_stays(path), data["unit"][is_kept], draws[is_kept], strict=True):
        if draw < 0.6:
            train.setdefault(f"unit-{unit}", []).append(stay)
        elif draw >= 0.75:
            test.setdefault(f"unit-{unit}", []).append(stay)
    return train, test


def list_deaths(stays: list[Any]) -> list[float]:
    return [death for *_, (death,) in stays]


def predict_alone(train: list[Any], test: list[Any]) -> np.ndarray:
    def flatten(stays: list[Any]) -> np.ndarray:
        rows = [(values[-1], values.nanmean(0), measured.mean(0), static) for values, measured, static, _ in stays]
        return np.stack([np.concatenate(row) for row in rows]).astype(np.float64)

    model = LogisticRegression(solver="newton-cholesky")
    search = GridSearchCV(model, {"C": np.logspace(-3, 1, 9)}, scoring="neg_log_loss")
    pipeline = make_pipeline(SimpleImputer(strategy="median"), StandardScaler(), search)
    return pipeline.fit(flatten(train), list_deaths(train)).decision_function(flatten(test))


def predict_federated(train: Sites, test: Sites, seed: int) -> dict[str, np.ndarray]:
    tasks = {
        name: foedus.TorchTask(
            name="icu", model=StayGRU, loss=binary_cross_entropy, collate=pad_stays, train_data=stays.copy
        )
        for name, stays in train.items()
    }
    plan = {"rounds": "auto", "privacy": {"target_epsilon": 8}, "evaluation": {"every": 0}}
    history = foedus.simulate(tasks, protection="auto", aggregator="robust", seed=seed, **plan)
    module = next(iter(tasks.values())).load_module(history.model).eval()
    with torch.no_grad():
        return {name: module(*pad_stays(stays)[:-1])[:, 0].numpy() for name, stays in test.items()}


def print_scores(label: str, test: Sites, logits: dict[str, np.ndarray]) -> None:
    deaths = [list_deaths(stays) for stays in test.values()]
    own_logits = [logits[name] for name in test]
    overall = roc_auc_score(np.concatenate(deaths), np.concatenate(own_logits))
    within = np.average(list(map(roc_auc_score, deaths, own_logits)), weights=list(map(len, deaths)))
    print(f"{label}: AUC {overall:.3f} over all units, {within:.3f} within units", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--seeds", type=int, default=3, help="runs of the GRU")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    train, test = split_stays(options.file)
    print("Training stays:", *sorted(map(len, train.values())))
    print_scores("own regression", test, {name: predict_alone(train[name], test[name]) for name in test})
    for seed in range(options.seeds):
        print_scores(f"GRU, seed {seed}", test, predict_federated(train, test, seed))


if __name__ == "__main__":
    main()
