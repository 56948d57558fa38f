"""A simulated study: the check of its verdict against the exact figures, and its adaptation at each site."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import foedus
import numpy as np
import pandas as pd
from foedus.client_sdk.adaptation.engine import adapt
from foedus.core.parameters import use_parameters
from foedus.server.api.calibration import LARGE, NEGLIGIBLE
from sklearn.metrics import log_loss

from .metrics import compute_metrics
from .tasks import Kind

CONSTANT = {"binary": 0.5, "regression": 0.0, "survival": 0.5}
USEFUL = {"binary": 0.6, "regression": 0.2, "survival": 0.6}


@dataclass(frozen=True, eq=False)
class Study:
    """A finished run, with the ``sites`` by name and the rows on which they evaluated."""

    kind: Kind
    history: foedus.History
    sites: Mapping[str, Any]
    held_out: pd.DataFrame
    predict: Callable[[foedus.Model, pd.DataFrame], np.ndarray]
    parameters: Mapping[str, Any] = field(default_factory=dict)

    def check_verdict(self) -> dict[str, Any]:
        """Return the verdict, the exact figures of the same rows, and the claims that these contradict."""
        verdict = self.history.verdict
        rows = self.held_out.assign(prediction=self.predict(self.history.model, self.held_out))
        exact = compute_metrics(self.kind, rows, rows.prediction)
        score = exact["score"]
        holds = {"ranking": None, "calibration": None}
        if verdict.beats_constant is not None:
            holds["ranking"] = score > CONSTANT[self.kind] if verdict.beats_constant else score < USEFUL[self.kind]
        if verdict.tone == "bad":
            holds["status"] = score < USEFUL[self.kind]
        if verdict.calibrated is not None:
            error = np.abs(np.log(np.maximum([exact["mean_ratio"], exact["slope"]], 1e-9))).max()
            has_gain = log_loss(rows.y, rows.prediction) < log_loss(rows.y, np.full(len(rows), rows.y.mean()))
            is_close = has_gain and error < np.log(LARGE if verdict.calibrated else NEGLIGIBLE)
            holds["calibration"] = is_close == verdict.calibrated
        for site in verdict.failing_sites:
            own = rows[name_sites(rows) == site]
            holds[site] = compute_metrics(self.kind, own, own.prediction)["score"] < USEFUL[self.kind]
        return {
            "text": f"{verdict.label}: {verdict.result}",
            "exact": exact,
            "right": [claim for claim, value in holds.items() if value],
            "wrong": [claim for claim, value in holds.items() if value is not None and not value],
        }

    def measure_adapted(self, new: pd.DataFrame) -> dict[str, Any]:
        """Return the scores within sites of the adapted models, and of the same architecture trained alone."""
        predictions = {"adapted": np.zeros(len(new)), "alone": np.zeros(len(new))}
        chosen = []
        for name, task in self.sites.items():
            with use_parameters(self.parameters):
                result = adapt(task, self.history.model)
            is_own = (name_sites(new) == name).to_numpy()
            predictions["adapted"][is_own] = self.predict(result.model, new[is_own])
            predictions["alone"][is_own] = self.predict(result.models["alone"], new[is_own])
            chosen.append(result.comparison.chosen)
        scores = {name: compute_metrics(self.kind, new, one)["within_sites"] for name, one in predictions.items()}
        return scores | {"chosen": chosen}


def name_sites(rows: pd.DataFrame) -> pd.Series:
    """Return the name of each row's site in a simulation."""
    return "site-" + rows.site.astype(str).str.replace(".", "-", regex=False)
