"""The rule that chooses among the candidates, from their scores on the validation examples."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from .metrics import resample
from .scores import Scores

TIE_ERRORS = 0.5  # losses within this many standard errors of their difference are a tie
AUC_ERRORS = 2.0


def choose(scores: Mapping[str, Scores]) -> str:
    """Return the first candidate whose loss ties with the lowest. They are given from the simplest on.

    Accuracy would reward predicting the majority class. So can the loss, against a model that is badly calibrated.
    A candidate whose AUC is clearly below the first one's is therefore ruled out.
    """
    samples = {name: resample(one).metrics for name, one in scores.items()}
    first, *others = samples
    eligible = [first]
    for name in others:
        fall = np.atleast_1d(samples[first].get("auc", 0.0) - samples[name].get("auc", 0.0))
        if fall[0] <= AUC_ERRORS * np.nanstd(fall):
            eligible.append(name)
    best = min(eligible, key=lambda name: scores[name].loss)
    for name in eligible:
        if "loss" in samples[name]:
            excess = samples[name]["loss"] - samples[best]["loss"]
            if excess[0] <= TIE_ERRORS * excess.std():
                return name
    return best
