"""Compare the tabular task's default settings with scikit-learn on the pooled data, without and with DP.

    python benchmarks/tabular_accuracy.py --seeds 5 --page docs/results/tabular.md

Each seed sets aside a quarter of the rows for testing, writes the rest to one file per site, and simulates the plans.
"""

from __future__ import annotations

import logging
import platform
import tempfile
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import foedus
import numpy as np
import pandas as pd
import sklearn
from sklearn import datasets
from sklearn.compose import TransformedTargetRegressor, make_column_transformer
from sklearn.exceptions import ConvergenceWarning
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import accuracy_score, r2_score
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from support.report import make_parser, make_row, print_json, publish, table

EPSILONS = (None, 8.0, 3.0, 1.0)
HEADER = ("Data and model", "scikit-learn, pooled", "no DP", "ε = 8", "ε = 3", "ε = 1")


@dataclass(frozen=True)
class Dataset:
    """A table whose target is the column "y", and the site of each row."""

    name: str
    frame: pd.DataFrame
    sites: np.ndarray
    classes: tuple[int, ...] = ()
    categorical: tuple[str, ...] = ()


def assign_sites(column: pd.Series, num_sites: int) -> np.ndarray:
    """Assign rows by a noisy rank of ``column``, with sizes in the ratio 1 : 2 : 3 and so on."""
    keys = column.rank(pct=True) + np.random.default_rng(0).normal(0, 0.3, len(column))
    ends = np.cumsum(np.arange(1, num_sites + 1))
    return np.searchsorted(np.quantile(keys, ends[:-1] / ends[-1]), keys)


def make_costs(num_rows: int) -> pd.DataFrame:
    """Draw hospital costs from features of very different magnitudes, with one non-linear effect."""
    rng, wards = np.random.default_rng(1), {"a": 0, "b": 1, "c": -1, "d": 0.5, "e": 0, "f": 2, "g": -2, "h": 1}
    frame = pd.DataFrame(
        {
            "year": rng.integers(2012, 2024, num_rows),
            "ph": rng.normal(7.4, 0.05, num_rows),
            "age": rng.integers(18, 95, num_rows),
            "income": rng.lognormal(10.5, 0.9, num_rows),
            "hormone": rng.lognormal(-7, 0.5, num_rows),
            "excess": rng.normal(-1, 3, num_rows),
            "ward": rng.choice(list(wards), num_rows, p=[0.4, 0.2, 0.1, 0.1, 0.1, 0.05, 0.03, 0.02]),
        }
    )
    linear = frame[["year", "ph", "age", "income", "hormone"]] @ [0.2, -12, 0.03, 1e-5, 600] + frame.ward.map(wards)
    effect = linear - linear.mean() + 0.08 * (frame.excess + 1) ** 2 + rng.normal(0, 0.7, num_rows)
    return frame.assign(y=20_000 + 3000 * effect, excess=frame.excess.mask(rng.random(num_rows) < 0.1))


def load_datasets() -> Iterator[Dataset]:
    """Yield the data sets. None is scaled."""
    heart = pd.read_csv(Path(foedus.__file__).parent / "examples/heart/heart_disease.csv")
    frame = heart.drop(columns=["hospital", "flamby_test"]).rename(columns={"disease": "y"})
    yield Dataset("heart", frame, heart.hospital.factorize()[0], (0, 1), ("chest_pain", "resting_ecg"))
    frame = datasets.load_diabetes(as_frame=True, scaled=False).frame.rename(columns={"target": "y"})
    yield Dataset("diabetes", frame, assign_sites(frame.age, 3))
    frame = datasets.load_digits(as_frame=True).frame.rename(columns={"target": "y"})
    yield Dataset("digits", frame, assign_sites(frame.y, 5), tuple(range(10)))
    frame = make_costs(30_000)
    yield Dataset("costs", frame, assign_sites(frame.age, 10))


def fit_pooled(data: Dataset, train: pd.DataFrame, model: str, seed: int) -> Any:
    """Fit scikit-learn's counterpart with its default settings."""
    features = train.drop(columns="y")
    text = [name for name in features if name in data.categorical or features[name].dtype.kind not in "if"]
    encoder = make_column_transformer(
        (OneHotEncoder(handle_unknown="ignore"), text),
        remainder=make_pipeline(SimpleImputer(add_indicator=True), StandardScaler()),
    )
    network = {"hidden_layer_sizes": (32,), "random_state": seed}
    if data.classes:
        estimator = MLPClassifier(**network) if model == "mlp" else LogisticRegression()
    else:
        regressor = MLPRegressor(**network) if model == "mlp" else Ridge()
        estimator = TransformedTargetRegressor(regressor, transformer=StandardScaler())
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        return make_pipeline(encoder, estimator).fit(features, train.y)


def measure(data: Dataset, model: str, seed: int, folder: Path) -> list[float]:
    """Return the test score of scikit-learn and of each ε. A plan that is refused scores NaN."""
    testing = np.random.default_rng(seed).random(len(data.frame)) < 0.25
    train, test, files = data.frame[~testing], data.frame[testing], []
    for site, rows in train.groupby(data.sites[~testing]):
        rows.to_parquet(file := folder / f"{site}.parquet", index=False)
        files.append(file)
    test.to_parquet(folder / "test.parquet", index=False)
    score, features = accuracy_score if data.classes else r2_score, [name for name in train if name != "y"]
    scores = [score(test.y, fit_pooled(data, train, model, seed).predict(test[features]))]
    tabular = {"target": "y", "features": features, "model": model, "classes": data.classes}
    for epsilon in EPSILONS:
        plan = {
            "name": data.name,
            "seed": seed,
            "aggregator": "mean",
            "tabular": tabular | {"categorical": data.categorical},
        }
        try:
            history = foedus.simulate_tabular(plan | {"privacy": epsilon and {"target_epsilon": epsilon}}, files)
        except foedus.FoedusError as error:
            if "too few rows" not in str(error):
                raise
            scores.append(np.nan)
            continue
        predicted = foedus.predict(history.model, folder / "test.parquet").columns["predicted_y"]
        scores.append(score(test.y, predicted.astype(int if data.classes else float)))
    return scores


def format_scores(scores: np.ndarray) -> str:
    """Format the mean and standard deviation over the seeds, and the number of refused plans."""
    done = scores[~np.isnan(scores)]
    parts = [f"{done.mean():.3f} ± {done.std():.3f}"] if len(done) else []
    return ", ".join(parts + ([f"{len(scores) - len(done)} refused"] if len(done) < len(scores) else []))


def main() -> None:
    """Fill every cell of the table and print it."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--seeds", type=int, default=1, help="test sets for each data set")
    parser.add_argument("--data", nargs="+", help="only these data sets")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    results = {}
    for data in (data for data in load_datasets() if not options.data or data.name in options.data):
        for model in ("logistic" if data.classes else "linear", "mlp"):
            with tempfile.TemporaryDirectory() as folder:
                scores = [measure(data, model, seed, Path(folder)) for seed in range(options.seeds)]
            results[f"{data.name}, {model}"] = np.array(scores).T
    publish(options, "accuracy", table(HEADER, [(name, *map(format_scores, one)) for name, one in results.items()]))
    if options.json:
        rows = [make_row(name, scores=np.where(np.isnan(one), None, one).tolist()) for name, one in results.items()]
        machine = {"python": platform.python_version(), "sklearn": sklearn.__version__}
        print_json("tabular_accuracy", {"seeds": options.seeds, "epsilons": EPSILONS}, machine, rows)


if __name__ == "__main__":
    main()
