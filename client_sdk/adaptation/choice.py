"""Compare the candidates' scores, and decide when the federated model stays. Shape suffixes: C classes, S resamples."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from .likelihood import MIN_CASES
from .metrics import resample
from .scores import Classified, Scores

CLEAR_SHARE = 0.975  # of the resamples
AUC_ERRORS = 2.0
RATE_ERRORS = 3.0
MIN_EVIDENCE = 7.0  # a log likelihood ratio; true risks lose by this much in about 1 of 1,000 samples
RATE_EVIDENCE = 4.0  # the same for about 2 of 100; a site with few cases seldom has more evidence


def count_wins(first: Scores, second: Scores) -> float:
    """Return the share of resamples in which the first loss is the lower one, or 0 if the first AUC is clearly lower.

    Against a badly calibrated model, the loss alone can reward predicting the majority class.
    """
    own, other = (resample(one).metrics for one in (first, second))
    fall_S = np.atleast_1d(other.get("auc", 0.0) - own.get("auc", 0.0))
    if fall_S[0] > AUC_ERRORS * np.nanstd(fall_S):
        return 0.0
    return float(np.mean(own.get("loss", np.inf) < other.get("loss", np.inf)))


def clearly_beats(first: Scores, second: Scores) -> bool:
    """Compare two classifiers. If a rare outcome is absent by chance, resampling would be sure that it never occurs."""
    if second.classified is None:
        return False
    gain = second.loss - first.loss  # the task's loss has any scale
    has_evidence = gain * second.classified.sum_log_loss() > MIN_EVIDENCE * abs(second.loss)
    return has_evidence and count_wins(first, second) > CLEAR_SHARE


def find_objection(chosen: str, own: Scores, federated: Scores, is_validated: Callable[[], bool]) -> str | None:
    """Return the reason to keep the federated model instead of the chosen one, if there is any.

    The scores are those of the training records. ``is_validated`` tells if the chosen model is clearly the better one.
    """
    before, after = federated.classified, own.classified
    # Without cases, the resamples would agree that the lower risks are better.
    if not _lacks_cases(before) and count_wins(federated, own) > CLEAR_SHARE:
        return f"the {chosen} one is clearly worse on the training records"
    if before is None or after is None:
        return None
    if _lacks_cases(before) and before.sum_log_loss() - after.sum_log_loss() <= RATE_EVIDENCE:
        return f"this site has fewer than {MIN_CASES} cases to learn from"
    if _misses_rates(after) and not _misses_rates(before) and not is_validated():
        return f"its risks match this site's rates, and those of the {chosen} one do not"
    return None


def _lacks_cases(found: Classified | None) -> bool:
    if found is None:
        return False
    return bool(np.minimum(*((found.targets_PC == label).sum(axis=0) for label in (0, 1))).max() < MIN_CASES)


def _misses_rates(found: Classified) -> bool:
    """Return whether the expected number of some class's cases is clearly not the observed one."""
    excess_C = np.nansum(found.probabilities_PC - found.targets_PC, axis=0)
    variance_C = (found.probabilities_PC * (1 - found.probabilities_PC) * ~np.isnan(found.targets_PC)).sum(axis=0)
    return bool((np.abs(excess_C) > RATE_ERRORS * np.sqrt(1 + variance_C)).any())
