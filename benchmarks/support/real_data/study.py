"""A simulated study: the check of its verdict against the exact figures, and its adaptation at each site."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import foedus
import numpy as np
import pandas as pd
from foedus.client_sdk.adaptation.engine import adapt, open_learner
from foedus.client_sdk.adaptation.recipe import MIN_PEOPLE
from foedus.core.parameters import use_parameters
from foedus.extensions.no_code.model import TabularModel
from foedus.models.kinds import PREPROCESSING
from foedus.models.modelfile import Model, ModelFile, write_model
from foedus.server.api.calibration import LARGE, NEGLIGIBLE
from sklearn.metrics import log_loss

from .metrics import compute_metrics
from .tasks import Kind

CONSTANT = {"binary": 0.5, "regression": 0.0, "survival": 0.5}
USEFUL = {"binary": 0.6, "regression": 0.2, "survival": 0.6}


@dataclass(frozen=True, eq=False)
class Study:
    """The ``sites`` by name, the rows on which they evaluate, and functions that train a model and apply it."""

    kind: Kind
    simulate: Callable[[], foedus.History]
    sites: Mapping[str, Any]
    held_out: pd.DataFrame
    predict: Callable[[Model, pd.DataFrame], np.ndarray]

    def train(self, path: Path | None) -> tuple[Model, dict[str, Any]]:
        """Return the federated model and its checked verdict. They are kept at ``path``, and read from there later."""
        if path and path.exists():
            return ModelFile.open(path).view(), json.loads(path.with_suffix(".json").read_text())
        history = self.simulate()
        verdict = self.check_verdict(history)
        if path:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.with_suffix(".json").write_text(json.dumps(verdict))
            write_model(path, history.model)
        return history.model, verdict

    def check_verdict(self, history: foedus.History) -> dict[str, Any]:
        """Return the verdict, the exact figures of the same rows, and the claims that these contradict."""
        verdict = history.verdict
        rows = self.held_out.assign(prediction=self.predict(history.model, self.held_out))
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

    def predict_adapted(self, model: Model, new: pd.DataFrame) -> np.ndarray:
        """Predict each record with the model that its site has adapted, or with ``model`` if the site is too small."""
        parameters = {}
        if PREPROCESSING in model.frozen:
            parameters = {"target": "y", "features": list(TabularModel.from_model(model).preprocessing.feature_names)}
        predictions = np.zeros(len(new))
        for name, task in self.sites.items():
            with use_parameters(parameters):
                people = np.unique(open_learner(task, model).list_people(held_out=False))
                adapted = adapt(task, model).model if len(people) >= MIN_PEOPLE else model
            is_own = (name_sites(new) == name).to_numpy()
            predictions[is_own] = self.predict(adapted, new[is_own])
        return predictions


def name_sites(rows: pd.DataFrame) -> pd.Series:
    """Return the name of each row's site in a simulation."""
    return "site-" + rows.site.astype(str).str.replace(".", "-", regex=False)
