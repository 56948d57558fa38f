"""Models without federation or DP: scikit-learn's, and Cox regression from lifelines."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pandas as pd
from lifelines import CoxPHFitter
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.linear_model import LogisticRegression, Ridge, RidgeCV
from sklearn.model_selection import GridSearchCV, StratifiedKFold

from .metrics import HORIZON_DAYS
from .tasks import Task

_COX_PENALTY = 0.01  # one-hot flags are collinear
_PENALTIES = np.logspace(-0.5, 3, 8)
_MAX_DEVIATIONS = 4
_NUM_FOLDS = 5


def predict_linear(task: Task, train: pd.DataFrame, new: pd.DataFrame) -> np.ndarray:
    inputs = task.encode(train, train).astype(np.float64)
    new_inputs = task.encode(new, train)
    if task.kind == "binary":
        return LogisticRegression(max_iter=1000).fit(inputs, train.y).predict_proba(new_inputs)[:, 1]
    if task.kind == "regression":
        return Ridge().fit(inputs, train.y).predict(new_inputs)
    varies = np.ptp(inputs, axis=0) > 0
    table = pd.DataFrame(inputs[:, varies], train.index).assign(y=train.y, event=train.event)
    cox = CoxPHFitter(penalizer=_COX_PENALTY).fit(table, "y", "event")
    return 1 - cox.predict_survival_function(pd.DataFrame(new_inputs[:, varies]), [HORIZON_DAYS]).to_numpy()[0]


def predict_tuned(task: Task, train: pd.DataFrame, new: pd.DataFrame) -> np.ndarray:
    """Fit a ridge regression with a cross-validated penalty. Outliers in the columns are clipped."""
    inputs, new_inputs = (
        task.encode(rows, train).astype(np.float64).clip(-_MAX_DEVIATIONS, _MAX_DEVIATIONS) for rows in (train, new)
    )
    if task.kind == "regression":
        return RidgeCV(_PENALTIES).fit(inputs, train.y).predict(new_inputs)
    num_rarer = int(min(train.y.sum(), (1 - train.y).sum()))
    if num_rarer < 2:  # some fold would have one class
        return np.full(len(new), (train.y.sum() + 0.5) / (len(train) + 1))
    folds = StratifiedKFold(min(_NUM_FOLDS, num_rarer), shuffle=True, random_state=0)
    model = LogisticRegression(solver="newton-cholesky")
    search = GridSearchCV(model, {"C": 1 / _PENALTIES}, scoring="neg_log_loss", cv=folds)
    return search.fit(inputs, train.y).predict_proba(new_inputs)[:, 1]


def predict_boosting(task: Task, train: pd.DataFrame, new: pd.DataFrame) -> np.ndarray:
    if task.kind == "regression":
        return HistGradientBoostingRegressor(random_state=0).fit(task.encode(train), train.y).predict(task.encode(new))
    classifier = HistGradientBoostingClassifier(random_state=0).fit(task.encode(train), train.y)
    return classifier.predict_proba(task.encode(new))[:, 1]


def predict_alone(predict: Callable[..., np.ndarray], task: Task, train: pd.DataFrame, new: pd.DataFrame) -> np.ndarray:
    """Predict each record with the model of its own site."""
    predictions = np.full(len(new), np.nan)
    for site, rows in train.groupby("site"):
        is_own = (new.site == site).to_numpy()
        predictions[is_own] = predict(task, rows, new[is_own])
    return predictions
