"""Models without federation or DP: scikit-learn's defaults, and Cox regression from lifelines."""

from __future__ import annotations

import numpy as np
import pandas as pd
from lifelines import CoxPHFitter
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.linear_model import LogisticRegression, Ridge

from .metrics import HORIZON_DAYS
from .tasks import Task

_COX_PENALTY = 0.01  # one-hot flags are collinear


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


def predict_boosting(task: Task, train: pd.DataFrame, new: pd.DataFrame) -> np.ndarray:
    if task.kind == "regression":
        return HistGradientBoostingRegressor(random_state=0).fit(task.encode(train), train.y).predict(task.encode(new))
    classifier = HistGradientBoostingClassifier(random_state=0).fit(task.encode(train), train.y)
    return classifier.predict_proba(task.encode(new))[:, 1]


def predict_alone(task: Task, train: pd.DataFrame, new: pd.DataFrame) -> np.ndarray:
    """Predict each record with the linear model of its own site."""
    predictions = np.full(len(new), np.nan)
    for site, rows in train.groupby("site"):
        is_own = (new.site == site).to_numpy()
        predictions[is_own] = predict_linear(task, rows, new[is_own])
    return predictions
