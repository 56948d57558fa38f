"""Exact metrics with 95% bootstrap intervals. All models get the same resamples, so their differences are paired.

Shape suffixes: S samples, of which the first is the data itself; G groups, P predictions, C classes, R rows of Dice.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache

import numpy as np

from ...core.counts.intervals import Interval, estimate_rate
from ...core.counts.ranks import Booleans, Floats, Integers
from .scores import Classified, Scores

NUM_RESAMPLES = 1000


@dataclass
class Samples:
    """The samples of each metric that is defined, and each class's number of cases and intervals, by index."""

    metrics: dict[str, Floats] = field(default_factory=dict)
    classes: dict[int, tuple[int, dict[str, Interval]]] = field(default_factory=dict)


def resample(scores: Scores) -> Samples:
    """Compute the metrics of the data and of its resamples."""
    weights_SG = _draw_weights(len(scores.size_G))
    samples = Samples()
    with np.errstate(all="ignore"):
        if scores.classified is not None:
            samples = _classify(scores.classified, weights_SG)
        if scores.dice_GR2 is not None:
            sums_RS, counts_RS = scores.dice_GR2.T @ weights_SG.T
            samples.metrics["dice"], dice_CS = sums_RS[0] / counts_RS[0], sums_RS[1:] / counts_RS[1:]
            for index in np.flatnonzero(np.isfinite(dice_CS[:, 0])).tolist():
                samples.classes[index] = int(counts_RS[1 + index, 0]), {"dice": to_interval(dice_CS[index])}
        samples.metrics["loss"] = weights_SG @ scores.loss_G / (weights_SG @ scores.size_G)
    samples.metrics = {name: values_S for name, values_S in samples.metrics.items() if np.isfinite(values_S[0])}
    return samples


def to_interval(values_S: Floats) -> Interval:
    """Return the percentile interval of a metric."""
    return Interval(float(values_S[0]), *np.nanquantile(values_S, [0.025, 0.975]).tolist())


def measure_decisions(found: Classified, index: int, predicted_P: Booleans) -> dict[str, Interval]:
    """Return the rates of predicting one class. Wilson's interval widens the bootstrap's, which fails on few cases."""
    weights_SG = _draw_weights(int(found.group_P.max()) + 1)
    targets_P = found.targets_PC[:, index]
    cases = {"sensitivity": targets_P == 1, "specificity": targets_P == 0, "precision": predicted_P & (targets_P >= 0)}
    right_P = predicted_P == targets_P
    rates = {}
    for name, among_P in cases.items():
        wilson = estimate_rate((among_P & right_P).sum(), (among_P & ~right_P).sum())
        if wilson is not None:
            drawn = to_interval(_compute_rate(right_P[among_P], found.group_P[among_P], weights_SG))
            rates[name] = Interval(drawn.value, min(drawn.low, wilson.low), max(drawn.high, wilson.high))
    return rates


@cache
def _draw_weights(num_groups: int) -> Floats:
    drawn = np.random.default_rng(0).multinomial(num_groups, np.full(num_groups, 1 / num_groups), NUM_RESAMPLES)
    return np.vstack([np.ones(num_groups), drawn])


def _classify(found: Classified, weights_SG: Floats) -> Samples:
    samples = Samples()
    recalls = []
    areas = []
    for index, targets_P in enumerate(found.targets_PC.T):
        predicted_P = found.predicted_PC[:, index]
        true_P = targets_P == 1
        recalls.append(_compute_rate(predicted_P[true_P], found.group_P[true_P], weights_SG))
        areas.append(_compute_auc(found.probabilities_PC[:, index], targets_P, found.group_P, weights_SG))
        samples.classes[index] = int(true_P.sum()), measure_decisions(found, index, predicted_P)
    right_P = np.asarray(((found.predicted_PC == found.targets_PC) | np.isnan(found.targets_PC)).all(axis=1))
    accuracy_S = _compute_rate(right_P, found.group_P, weights_SG)
    samples.metrics = {"accuracy": accuracy_S, "mean_recall": _average(recalls), "auc": _average(areas)}
    return samples


def _compute_rate(hit_P: Booleans, group_P: Integers, weights_SG: Floats) -> Floats:
    size = weights_SG.shape[1]
    with np.errstate(invalid="ignore"):
        return weights_SG @ np.bincount(group_P, hit_P, size) / (weights_SG @ np.bincount(group_P, None, size))


def _compute_auc(scores_P: Floats, targets_P: Floats, group_P: Integers, weights_SG: Floats) -> Floats:
    """Count the correctly ordered pairs between every two groups, from which each sample's AUC follows."""
    size = weights_SG.shape[1]
    true_P = targets_P == 1
    false_P = targets_P == 0
    ordered_GG = np.zeros((size, size))
    for group in range(size):
        negatives = np.sort(scores_P[false_P & (group_P == group)])
        below = negatives.searchsorted(scores_P[true_P], "left") + negatives.searchsorted(scores_P[true_P], "right")
        ordered_GG[group] = np.bincount(group_P[true_P], below / 2, size)
    pairs_S = (weights_SG @ np.bincount(group_P, true_P, size)) * (weights_SG @ np.bincount(group_P, false_P, size))
    return np.asarray((weights_SG @ ordered_GG * weights_SG).sum(axis=1) / pairs_S)


def _average(values_CS: list[Floats]) -> Floats:
    return np.asarray(np.nansum(values_CS, axis=0) / np.isfinite(values_CS).sum(axis=0))
