"""Exact metrics with 95% bootstrap intervals. All models get the same resamples, so their differences are paired.

Shape suffixes: S samples, of which the first is the data itself; G groups, P predictions, C classes, R rows of Dice.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import cache
from statistics import NormalDist

import numpy as np

from ...core.counts.intervals import CANDIDATES_G, Interval, Z, average_intervals, estimate_rate, invert_test
from ...metrics.ranks import Booleans, Floats, Integers
from .scores import Classified, Scores

NUM_RESAMPLES = 1000


@dataclass
class Samples:
    """The samples of each metric that is defined, and each class's number of cases and intervals, by index.

    ``score_intervals`` widen those of the rates, whose resamples all agree if a small site happens to have no error.
    """

    metrics: dict[str, Floats] = field(default_factory=dict)
    classes: dict[int, tuple[int, dict[str, Interval]]] = field(default_factory=dict)
    score_intervals: dict[str, Interval | None] = field(default_factory=dict)
    num_groups: int = 0

    def estimate(self, name: str) -> Interval:
        """Return a metric with its interval."""
        return _widen(to_interval(self.metrics[name], self.num_groups), self.score_intervals.get(name))

    def estimate_gain(self, other: Samples, name: str) -> Interval:
        """Return a metric minus the other model's. Score intervals combine by Newcombe's method for paired data."""
        own_S, other_S = self.metrics[name], other.metrics[name]
        drawn = to_interval(own_S - other_S, self.num_groups)
        first, second = self.score_intervals.get(name), other.score_intervals.get(name)
        if first is None or second is None:
            return drawn
        variances = np.nanvar([own_S, other_S, own_S - other_S], axis=1)
        spread = 2 * math.sqrt(variances[0] * variances[1])
        correlation = np.clip((variances[0] + variances[1] - variances[2]) / spread, -1, 1) if spread else 0.0
        below, above = (
            math.sqrt(max(0.0, one**2 + two**2 - 2 * correlation * one * two))
            for one, two in (
                (first.value - first.low, second.high - second.value),
                (first.high - first.value, second.value - second.low),
            )
        )
        return _widen(drawn, Interval(drawn.value, drawn.value - below, drawn.value + above))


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
                samples.classes[index] = (
                    int(counts_RS[1 + index, 0]),
                    {"dice": to_interval(dice_CS[index], len(scores.size_G))},
                )
        samples.metrics["loss"] = weights_SG @ scores.loss_G / (weights_SG @ scores.size_G)
    samples.metrics = {name: values_S for name, values_S in samples.metrics.items() if np.isfinite(values_S[0])}
    samples.num_groups = len(scores.size_G)
    return samples


def to_interval(values_S: Floats, num_groups: int) -> Interval:
    """Return the expanded percentile interval, which is as wide as Student's for the mean of normal values."""
    degrees = max(num_groups - 1, 1)
    student = Z + (Z**3 + Z) / (4 * degrees) + (5 * Z**5 + 16 * Z**3 + 3 * Z) / (96 * degrees**2)  # Cornish-Fisher
    tail = NormalDist().cdf(-student * math.sqrt(1 + 1 / degrees))
    return Interval(float(values_S[0]), *np.nanquantile(values_S, [tail, 1 - tail]).tolist())


def _widen(drawn: Interval, other: Interval | None) -> Interval:
    return drawn if other is None else Interval(drawn.value, min(drawn.low, other.low), max(drawn.high, other.high))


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
            rate_S = _compute_rate(right_P[among_P], found.group_P[among_P], weights_SG)
            rates[name] = _widen(to_interval(rate_S, weights_SG.shape[1]), wilson)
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
    counts_C2 = np.column_stack([(found.targets_PC == label).sum(axis=0) for label in (1, 0)])
    auc_intervals = [
        _estimate_auc(one[0], *counts) for one, counts in zip(areas, counts_C2, strict=True) if all(counts)
    ]
    sensitivities = [rates["sensitivity"] for _, rates in samples.classes.values() if "sensitivity" in rates]
    is_binary = len(areas) == 2 and not found.is_multilabel  # both classes then have the same AUC
    samples.score_intervals = {
        "accuracy": estimate_rate(right_P.sum(), (~right_P).sum()),
        "mean_recall": average_intervals(sensitivities) if sensitivities else None,
        "auc": average_intervals(auc_intervals, float(is_binary)) if auc_intervals else None,
    }
    return samples


def _estimate_auc(value: float, positives: int, negatives: int) -> Interval:
    """Return the score interval from Hanley and McNeil's variance."""
    auc = CANDIDATES_G
    shape = (1 - auc) / (2 - auc) + auc / (1 + auc)
    variance = auc * (1 - auc) * (1 + ((positives + negatives) / 2 - 1) * shape) / (positives * negatives)
    return invert_test(value, value - auc, variance)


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
