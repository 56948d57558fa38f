"""The rule that chooses among the candidates, from their scores on the validation examples."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from .metrics import resample
from .report import ALONE, RECALIBRATED
from .scores import Scores

TIE_ERRORS = 0.25  # losses within this many standard errors of their difference are a tie
ALONE_ERRORS = 1.0  # the lead that training alone needs, because it knows nothing of the other sites' cases
AUC_ERRORS = 2.0
CLEAR_ERRORS = 2.0  # the lead that any candidate needs over the first
MIN_EVIDENCE = 7.0  # the same as a log likelihood ratio; true risks lose by this much in about 1 of 1,000 samples


def choose(scores: Mapping[str, Scores]) -> str:
    """Return the first candidate whose loss ties with the lowest. They are given from the simplest on.

    Accuracy would reward predicting the majority class. So can the loss, against a model that is badly calibrated.
    A candidate is therefore ruled out if its AUC is clearly below the first one's, or unless its loss clearly is.
    """
    samples = {name: resample(one).metrics for name, one in scores.items()}
    first, *others = samples
    eligible = [first]
    for name in others:
        fall = np.atleast_1d(samples[first].get("auc", 0.0) - samples[name].get("auc", 0.0))
        # Recalibration loses no information. Its AUC can still fall, because each fold has its own biases.
        ranks_as_well = name == RECALIBRATED or fall[0] <= AUC_ERRORS * np.nanstd(fall)
        if ranks_as_well and _clearly_beats(scores[name], scores[first]):
            eligible.append(name)

    def ties(name: str, best: str, errors: float) -> bool:
        if "loss" not in samples[name]:
            return name == best
        excess = samples[name]["loss"] - samples[best]["loss"]
        return bool(excess[0] <= errors * excess.std())

    best, *rest = sorted(eligible, key=lambda name: scores[name].loss)
    if best == ALONE and rest and ties(rest[0], ALONE, ALONE_ERRORS):
        best = rest[0]
    return next(name for name in eligible if ties(name, best, TIE_ERRORS))


def _clearly_beats(candidate: Scores, first: Scores) -> bool:
    """Compare the losses. If a rare outcome is absent by chance, a bootstrap would be sure that it never occurs."""
    if not np.isfinite([candidate.loss, first.loss]).all():
        return candidate.loss < first.loss
    gain = first.loss - candidate.loss
    residuals_G = first.loss_G - candidate.loss_G - gain * first.size_G
    error = np.sqrt(len(residuals_G) / max(1, len(residuals_G) - 1) * residuals_G @ residuals_G) / first.size_G.sum()
    if gain <= CLEAR_ERRORS * error:
        return False
    if first.classified is None:
        return True
    return gain * first.classified.sum_log_loss() > MIN_EVIDENCE * abs(first.loss)  # the task's loss has any scale
