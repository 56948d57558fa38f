"""The calibration of predicted risks, from histograms of the scores. See docs/design/evaluation.md.

Shape suffixes: 2 the negative and the positive class, or an intercept and a slope; B bins, C classes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import NormalDist
from typing import Any

import numpy as np

from ..core.counts.intervals import Interval, Z
from .curves import Curve, to_probability
from .ranks import COARSE_EDGES, Floats

_NUM_STEPS = 40
_MIN_CASES = 10  # of each class; with fewer, the slope is far from normally distributed
_RIDGE = 1e-6
_MAX_SLOPE_ERROR = 5.0
_HIDDEN_ERROR = 0.25  # relative to the slope; where noise hides the bins, theirs may differ by half
# Factors between a mean risk and the observed rate. A rate is wrong if the estimate exceeds the second, and its whole
# interval the first. It is close if its interval lies within the third.
_TOLERATED, _LARGE, _GROSS = 1.25, 1.5, 2.0
_FALSE_ALARM_RISK = 0.01  # of all comparisons together


def estimate_rate_ratio(curve: Curve) -> Interval | None:
    """Return the predicted over the observed number of positives with Fieller's interval, if that is bounded."""
    risks_B = to_probability(curve.limits_B2.mean(axis=1))
    totals_B = curve.counts_2B.sum(axis=0)
    predicted = totals_B @ risks_B
    observed = curve.counts_2B[1].sum()
    if min(predicted, observed) <= 0:
        return None
    variances_2B = curve.counts_2B.clip(min=0) + curve.noise_2[:, None]
    binning = _measure_binning(curve, totals_B * np.diff(to_probability(curve.limits_B2))[:, 0])
    square = observed**2 - Z**2 * variances_2B[1].sum()
    if square <= 0:
        return None
    centre = (predicted * observed - Z**2 * variances_2B[1] @ risks_B) / square
    product = (predicted**2 - Z**2 * (variances_2B.sum(axis=0) @ risks_B**2 + binning)) / square
    radius = math.sqrt(max(0.0, centre**2 - product))
    return Interval(predicted / observed, max(0.0, centre - radius), centre + radius)


def compare_rates(curve: Curve, num_comparisons: int) -> dict[str, Any]:
    """Return the "predicted" and the "observed" rate, and the "finding": "wrong", "close" or "unclear".

    Unlike an interval of their ratio, this also works where one of them is near 0, as at a site with few cases.
    """
    predicted_2B = np.tile(to_probability(curve.limits_B2.mean(axis=1)), (2, 1))
    observed_2B = np.zeros_like(predicted_2B) + np.array([[0.0], [1.0]])
    predicted, observed = (max(0.0, float((one * curve.counts_2B).sum())) for one in (predicted_2B, observed_2B))
    binning = _measure_binning(curve, curve.counts_2B.sum(axis=0) * np.diff(to_probability(curve.limits_B2))[:, 0])

    def measure_excesses(factor: float) -> list[float]:
        """Return by how many standard errors each count exceeds ``factor`` times the other."""
        excesses = []
        for weights_2B in (predicted_2B - factor * observed_2B, observed_2B - factor * predicted_2B):
            noise = curve.noise_2 @ (weights_2B**2).sum(axis=1)
            variance = factor * max(predicted, observed, 1.0) + noise + binning
            excesses.append(float((weights_2B * curve.counts_2B).sum() / math.sqrt(variance)))
        return excesses

    finding = "unclear"
    if min(measure_excesses(1 / _GROSS)) > Z:
        finding = "close"
    limit = NormalDist().inv_cdf(1 - _FALSE_ALARM_RISK / num_comparisons)
    if max(measure_excesses(_TOLERATED)) > limit and max(measure_excesses(_LARGE)) > 0:
        finding = "wrong"
    count = max(1.0, float(curve.counts_2B.sum()), predicted, observed)
    return {"predicted": predicted / count, "observed": observed / count, "finding": finding}


def estimate_slope(curve: Curve) -> Interval | None:
    """Return the slope of a logistic regression of the outcome on the score, if the counts determine it."""
    scores_B = curve.limits_B2.mean(axis=1)
    counts_2B = curve.counts_2B
    if curve.noise_2.any():  # the scores in the two unbounded bins are unknown
        counts_2B = counts_2B * (scores_B > COARSE_EDGES[0]) * (scores_B < COARSE_EDGES[-1])
    if counts_2B.sum(axis=1).min() < _MIN_CASES:
        return None
    totals_B = counts_2B.sum(axis=0).clip(min=0)
    scores_B -= np.average(scores_B, weights=totals_B)
    spread = math.sqrt(np.average(scores_B**2, weights=totals_B))
    within = np.average(np.diff(curve.limits_B2)[:, 0] ** 2 / 12, weights=totals_B)
    if spread**2 <= 3 * within:  # the scores fill only two bins
        return None
    design_B2 = np.stack([np.ones_like(scores_B), scores_B / spread], axis=1)
    line_2 = np.array([math.log(counts_2B[1].sum() / counts_2B[0].sum()), 0.0])
    for _ in range(_NUM_STEPS):  # Fisher scoring, in which noise lowers the weight of a bin
        risks_B = to_probability(design_B2 @ line_2)
        contrast_2B = np.stack([-risks_B, 1 - risks_B])
        sampling_B = totals_B * risks_B * (1 - risks_B) + _RIDGE
        weights_B = sampling_B / (sampling_B + curve.noise_2 @ contrast_2B**2)
        information_22 = design_B2.T @ (design_B2 * (weights_B * sampling_B)[:, None])
        covariance_22 = np.linalg.inv(information_22 + _RIDGE * (1 + information_22.trace()) * np.eye(2))
        step_2 = covariance_22 @ design_B2.T @ (weights_B * (contrast_2B * counts_2B).sum(axis=0))
        line_2 += step_2 / max(2.0, np.abs(step_2).max())
    grouping = within / spread**2  # Sheppard's correction, which also counts as an error
    slope = line_2[1] / spread / (1 - grouping)
    error = math.hypot(math.sqrt(covariance_22[1, 1]) / spread / (1 - grouping), slope * grouping)
    if error > _MAX_SLOPE_ERROR or abs(step_2[1]) / spread > error / 10:
        return None
    # Noise hides the sparse bins at both ends, where a model is most often overconfident.
    hidden_share = 1 - np.average(weights_B, weights=sampling_B * scores_B**2)
    error = math.hypot(error, _HIDDEN_ERROR * hidden_share * slope)
    return Interval(slope, slope - Z * error, slope + Z * error)


def estimate_excess_loss(curves: Sequence[Curve]) -> Interval | None:
    """Return the log loss minus that of the best constant, from one binary curve or from one curve per class."""
    sides = [(curve, 1) for curve in curves]
    if len(curves) == 1:
        sides.append((curves[0], 0))
    sizes_C = np.array([curve.counts_2B[side].sum() for curve, side in sides]).clip(min=0)
    if np.count_nonzero(sizes_C >= _MIN_CASES) < 2:
        return None
    count = sizes_C.sum()
    total = 0.0
    variance = 0.0
    for (curve, side), size in zip(sides, sizes_C, strict=True):
        scores_B2 = (1 - 2 * side) * curve.limits_B2
        excess_B = np.logaddexp(0, scores_B2.mean(axis=1)) + math.log(max(size, 1.0) / count)
        counts_B = curve.counts_2B[side]
        total += counts_B @ excess_B
        variance += (counts_B.clip(min=0) + curve.noise_2[side]) @ excess_B**2
        variance += _measure_binning(curve, counts_B * np.diff(np.logaddexp(0, scores_B2))[:, 0])
    margin = Z * math.sqrt(variance)
    return Interval(total / count, (total - margin) / count, (total + margin) / count)


def _measure_binning(curve: Curve, ranges_B: Floats) -> float:
    """Return the variance from taking scores at their bins' centres. It is large only if they share few bins."""
    totals_B = curve.counts_2B.sum(axis=0).clip(min=0)
    return float(ranges_B**2 @ totals_B / max(1.0, totals_B.sum()) / 12)
