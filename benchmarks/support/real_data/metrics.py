"""Discrimination and calibration of predicted values, risks, or risks of an event within ``HORIZON_DAYS``."""

from __future__ import annotations

import numpy as np
import pandas as pd
from lifelines import CoxPHFitter, KaplanMeierFitter
from lifelines.utils import concordance_index
from scipy.special import logit
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import r2_score, roc_auc_score

from .tasks import Kind

HORIZON_DAYS = 180
SCORE_NAMES = {"binary": "AUC", "regression": "R²", "survival": "concordance"}
_LEAST_RISK = 1e-12


def compute_metrics(kind: Kind, rows: pd.DataFrame, predictions: np.ndarray) -> dict[str, float]:
    """Return the pooled score, the sites' scores weighted by size, the mean over the true mean, and the slope."""
    rows = rows.assign(prediction=np.asarray(predictions, np.float64))
    sites = [site for _, site in rows.groupby("site") if site.y.nunique() > 1]
    within = np.average([_score(kind, site) for site in sites], weights=[len(site) for site in sites])
    return {
        "score": _score(kind, rows),
        "within_sites": float(within),
        "mean_ratio": float(rows.prediction.mean() / _estimate_mean(kind, rows)),
        "slope": _fit_slope(kind, rows),
    }


def _score(kind: Kind, rows: pd.DataFrame) -> float:
    if kind == "binary":
        return float(roc_auc_score(rows.y, rows.prediction))
    if kind == "regression":
        return float(r2_score(rows.y, rows.prediction))
    return float(concordance_index(rows.y, -rows.prediction, rows.event))


def _estimate_mean(kind: Kind, rows: pd.DataFrame) -> float:
    if kind == "survival":
        return 1 - KaplanMeierFitter().fit(rows.y, rows.event).predict(HORIZON_DAYS)
    return rows.y.mean()


def _fit_slope(kind: Kind, rows: pd.DataFrame) -> float:
    """Regress the outcome on the predicted value, log odds or log cumulative hazard. A constant has a slope of 0."""
    values = rows.prediction.to_numpy()
    if kind != "regression":
        values = values.clip(_LEAST_RISK, 1 - _LEAST_RISK)
    if np.ptp(values) == 0:
        return 0.0
    if kind == "regression":
        return float(np.polyfit(values, rows.y, 1)[0])
    if kind == "binary":
        return float(LogisticRegression(C=1e9, tol=1e-8).fit(logit(values)[:, None], rows.y).coef_[0, 0])
    table = rows[["y", "event"]].assign(log_hazard=np.log(-np.log1p(-values)))
    return float(CoxPHFitter().fit(table, "y", "event").params_.iloc[0])
