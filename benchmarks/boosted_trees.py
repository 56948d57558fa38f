"""Compare the held-out AUC of boosted trees, with default settings, with XGBoost on the pooled records.

    python benchmarks/boosted_trees.py

Each data set is cross-validated. The other folds are shared among four unequal sites, and XGBoost scores the exported
model on the remaining fold.

The sites have 5%, 15%, 30% and 50% of the rows, sorted by the first predictor, and hold out a fifth. XGBoost runs with
its defaults on all rows. With "like settings", it has the sites' training rows and the federated model's depth,
learning rate, penalty and numbers of trees and bins. "sums" in the JSON counts the rounds of secure aggregation.
"""

from __future__ import annotations

import json
import platform
from collections.abc import Iterator
from pathlib import Path

import foedus
import numpy as np
import pandas as pd
import xgboost
from foedus.privacy.analytics.analyses.boosting.outcome import split_rows
from foedus.privacy.analytics.analyses.method import Records
from foedus.privacy.analytics.query import Query
from foedus.privacy.analytics.steps import decode_step, encode_step, run_analyses
from lifelines.datasets import load_gbsg2, load_rossi
from sklearn.datasets import load_breast_cancer, load_diabetes, load_digits
from sklearn.metrics import roc_auc_score
from statsmodels.datasets import anes96, fair, randhie
from support.report import make_parser, make_row, print_json, print_table, table

SITE_ENDS = np.array([0.05, 0.2, 0.5])
TEST_SHARE = 0.2
HEADER = ("Data", "Rows", "foedus", "XGBoost, defaults", "XGBoost, like settings")


def load_datasets() -> Iterator[tuple[str, pd.DataFrame, pd.Series]]:
    """Yield each data set's name, predictors and binary outcome."""
    frame = pd.read_csv(Path(foedus.__file__).parent / "examples/heart/heart_disease.csv")
    frame[["chest_pain", "resting_ecg"]] = frame[["chest_pain", "resting_ecg"]].astype(str).astype("category")
    yield "heart", frame.drop(columns=["hospital", "flamby_test", "disease"]), frame.disease
    yield "breast cancer", *load_breast_cancer(return_X_y=True, as_frame=True)
    frame, target = load_diabetes(return_X_y=True, as_frame=True, scaled=False)
    yield "diabetes", frame, target > target.median()
    frame, target = load_digits(return_X_y=True, as_frame=True)
    yield "digits", frame, target % 2
    frame = load_gbsg2().astype(dict.fromkeys(["horTh", "menostat", "tgrade"], "category"))
    yield "gbsg2", frame.drop(columns=["time", "cens"]), frame.cens
    frame = load_rossi()
    yield "rossi", frame.drop(columns=["week", "arrest"]), frame.arrest
    data = anes96.load_pandas().data
    yield "anes96", data.drop(columns="vote"), data.vote
    data = fair.load_pandas()
    jobs = data.exog[["occupation", "occupation_husb"]].astype(str).astype("category")
    yield "fair", data.exog.assign(**jobs), data.endog > 0
    data = randhie.load_pandas()
    yield "randhie", data.exog, data.endog > 0


def fit_federated(frame: pd.DataFrame, outcomes: np.ndarray) -> tuple[xgboost.Booster, np.ndarray, int]:
    """Return the exported model, the rows that it was trained on, and the number of sums."""
    columns, dictionary = {"y": outcomes.astype(float)}, {"y": {"type": "boolean"}}
    for name, column in frame.items():
        if isinstance(column.dtype, pd.CategoricalDtype):
            dictionary[name] = {"type": "category", "categories": list(column.cat.categories)}
            columns[name] = np.where(column.isna(), np.nan, column.cat.codes)
        else:
            columns[name] = column.to_numpy(float)
    analysis = {"method": "boosted-trees", "outcome": "y", "predictors": list(frame)}
    parts = np.split(np.argsort(frame.iloc[:, 0].to_numpy(), kind="stable"), (len(frame) * SITE_ENDS).astype(int))
    sites = [Records({name: values[part] for name, values in columns.items()}) for part in parts]
    steps, num_sums = run_analyses(Query(name="trees", analyses=[analysis], dictionary=dictionary)), 0
    try:
        step = next(steps)
        while True:
            num_sums += 1
            step = steps.send(decode_step(step, np.sum([encode_step(step, site) for site in sites], axis=0)))
    except StopIteration as finished:
        (result,) = finished.value
    rows = np.concatenate([part[split_rows(columns["y"][part], TEST_SHARE)[0]] for part in parts])
    return xgboost.Booster({"nthread": 1}, model_file=bytearray(result.model_json.encode())), rows, num_sums


def fit_pooled(frame: pd.DataFrame, outcomes: np.ndarray, num_trees: int = 100, **settings: float) -> xgboost.Booster:
    """Train XGBoost, with the defaults of ``XGBClassifier`` for the settings that are not given."""
    pooled = xgboost.DMatrix(frame, outcomes, enable_categorical=True, nthread=1)
    return xgboost.train({"objective": "binary:logistic", "nthread": 1} | settings, pooled, num_trees)


def measure(frame: pd.DataFrame, outcomes: np.ndarray, is_new: np.ndarray) -> list[float]:
    """Return the three models' AUCs on one fold, and the number of sums."""
    known, known_outcomes = frame[~is_new], outcomes[~is_new]
    model, rows, num_sums = fit_federated(known, known_outcomes)
    same = known.iloc[rows], known_outcomes[rows]
    settings = json.loads(model.attr("parameters"))
    models = (
        model,
        fit_pooled(known, known_outcomes),
        fit_pooled(*same, model.num_boosted_rounds(), **settings),
    )
    return [*(roc_auc_score(outcomes[is_new], one.inplace_predict(frame[is_new])) for one in models), num_sums]


def main() -> None:
    """Cross-validate every data set and print the table."""
    parser = make_parser(__doc__)
    parser.add_argument("--folds", type=int, default=5, help="folds of the cross-validation")
    parser.add_argument("--data", nargs="+", help="only these data sets")
    options = parser.parse_args()
    rows, lines = [], []
    for name, frame, outcomes in load_datasets():
        if options.data and name not in options.data:
            continue
        folds = np.random.default_rng(0).permutation(len(frame)) % options.folds
        runs = [measure(frame, outcomes.to_numpy(bool), folds == fold) for fold in range(options.folds)]
        *aucs, num_sums = np.mean(runs, axis=0).tolist()
        rows.append(make_row(name, aucs=aucs, sums=num_sums))
        lines.append([name, f"{len(frame):,}", *(f"{auc:.3f}" for auc in aucs)])
    print_table(options, table(HEADER, lines))
    if options.json:
        machine = {"python": platform.python_version(), "xgboost": xgboost.__version__}
        print_json("boosted_trees", {"folds": options.folds}, machine, rows)


if __name__ == "__main__":
    main()
