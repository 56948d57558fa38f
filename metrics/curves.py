"""The ROC curve of one class, from a histogram of its scores. See docs/design/evaluation.md.

Scores are log-odds. Shape suffixes: 2 the negative and the positive class, B bins, E their inner edges, G candidates.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from ..core.counts.intervals import CANDIDATES_G, Interval, Z, estimate_rate, invert_test
from .ranks import COARSE_EDGES, Floats, compute_binned_auc, list_sketch_edges, measure_ties

_FILLED = 0.2  # standard deviations of the noise that the bins of the occupied range exceed on average
_CERTAIN = 3.0  # the same for one bin on its own
_OUTER_WIDTH = 1.5  # assumed for the two unbounded bins
_RIDGE_22 = np.diag([0.01, 0.3])  # keeps the fit finite if the classes are separable
_MISFIT = 0.2  # of the prevalence; wrong labels put some positives among the lowest scores, whatever the line says
_NOISE_MARGIN = 1.4  # the Fisher information ignores the noise in the size of a class
_NUM_STEPS = 6
_TINY = 1e-9
_MAX_ORDER = 0.3  # the most by which the AUC within one bin is taken to differ from 0.5


@dataclass(frozen=True, slots=True, eq=False)
class Curve:
    """A histogram of the scores of the negatives and the positives.

    Attributes:
        noise_2: The variance of the noise in one bin of each class.
        limits_B2: The lowest and the highest score of each bin.
    """

    counts_2B: Floats
    noise_2: Floats
    limits_B2: Floats

    @staticmethod
    def read(counts: Floats, deviation: Floats) -> Curve:
        """Return the curve of a noisy histogram, or that of a sketch in nearly the same bins."""
        edges_E = np.array(COARSE_EDGES)
        if counts.ndim == 2:
            return Curve(counts, deviation[:, 0] ** 2, _list_limits(edges_E))
        fine = list_sketch_edges(counts.shape[-1])
        starts_E = np.unique(np.abs(fine[:, None] - edges_E).argmin(axis=0))
        counts_2B = np.add.reduceat(counts[:, 0], [0, *starts_E], axis=1)
        return Curve(counts_2B, np.zeros(2), _list_limits(fine[starts_E]))

    @staticmethod
    def read_fine(sketch: Floats) -> Curve:
        """Return the filled bins of a sketch's first row."""
        limits_B2 = _list_limits(list_sketch_edges(sketch.shape[-1])[1:])
        is_filled_B = sketch[:, 0].any(axis=0)
        return Curve(sketch[:, 0, is_filled_B], np.zeros(2), limits_B2[is_filled_B])

    def trim(self) -> Curve:
        """Drop the outer bins that hold only noise. This reads the sum of both classes, so it favours neither."""
        kept = np.flatnonzero(self.counts_2B.any(axis=0)).tolist()
        if self.noise_2.all():
            deviations_B = (1 / np.sqrt(2 * self.noise_2)) @ self.counts_2B
            excess = np.cumsum([0, *(deviations_B - _FILLED)])
            start, end = divmod(int(np.triu(excess - excess[:, None]).argmax()), len(excess))
            kept = [*range(start, end), *np.flatnonzero(deviations_B > _CERTAIN).tolist()]
        if not kept:
            return self
        bins = slice(min(kept), max(kept) + 1)
        return replace(self, counts_2B=self.counts_2B[:, bins], limits_B2=self.limits_B2[bins])


@dataclass(frozen=True, slots=True, eq=False)
class Fit:
    """A curve without most of its noise.

    Attributes:
        slope: The growth of the outcome's log-odds with the score.
        inflation: The factor by which the noise raises the variance of that slope.
        chance_inflation: The same if the scores were unrelated to the outcome.
    """

    curve: Curve
    slope: float = 0.0
    inflation: float = 1.0
    chance_inflation: float = 1.0

    def compute_auc(self) -> float:
        """Return the AUC, or NaN if a class is absent. The slope orders the pairs within a bin."""
        negatives_B, positives_B = self.curve.counts_2B
        binned = compute_binned_auc(self.curve.counts_2B)
        if math.isnan(binned):
            return binned
        order_B = np.clip(self.slope * np.diff(self.curve.limits_B2)[:, 0] / 12, -_MAX_ORDER, _MAX_ORDER)
        return binned + float((negatives_B * positives_B) @ order_B / negatives_B.sum() / positives_B.sum())


def denoise(curve: Curve) -> Fit:
    """Shrink each bin's share of positives towards a logistic regression on the score, as far as its noise calls for.

    Without this, noise puts positives of a rare outcome among the lowest scores, where they move the AUC most.
    """
    curve = curve.trim()
    if not curve.noise_2.any():
        return Fit(curve)
    negatives_B, positives_B = curve.counts_2B
    totals_B = np.maximum(negatives_B + positives_B, 0)
    if curve.counts_2B.sum(axis=1).min() <= 0:
        return Fit(curve)
    scores_B = curve.limits_B2.mean(axis=1)
    scores_B -= np.average(scores_B, weights=totals_B)
    spread = math.sqrt(np.average(scores_B**2 + np.diff(curve.limits_B2)[:, 0] ** 2 / 12, weights=totals_B))
    design_B2 = np.stack([np.ones_like(scores_B), scores_B / spread], axis=1)
    line_2 = np.array([math.log(positives_B.sum() / negatives_B.sum()), 0.0])
    rarer = curve.counts_2B.sum(axis=1).min() / curve.counts_2B.sum()
    for _ in range(_NUM_STEPS):  # Fisher scoring
        risk_B = to_probability(design_B2 @ line_2)
        contrast_2B = np.stack([-risk_B, 1 - risk_B])
        residual_B = (contrast_2B * curve.counts_2B).sum(axis=0)
        sampling_B = totals_B * risk_B * (1 - risk_B)
        noise_B = curve.noise_2 @ contrast_2B**2
        misfit_B = (_MISFIT * rarer * totals_B) ** 2 + np.maximum(residual_B**2 - _CERTAIN**2 * noise_B, 0)
        signal_B = sampling_B + misfit_B
        kept_B = signal_B / (signal_B + noise_B)
        covariance_22 = _invert_information(design_B2, kept_B * sampling_B)
        line_2 += np.clip(covariance_22 @ (design_B2.T @ (kept_B * residual_B) - _RIDGE_22 @ line_2), -1, 1)
        removed_2B = curve.noise_2[:, None] * contrast_2B * residual_B / (signal_B + noise_B)
        counts_2B = np.maximum(curve.counts_2B - removed_2B, 0)
        totals_B = counts_2B.sum(axis=0)
    fitted = replace(curve, counts_2B=counts_2B)
    prevalence_B = np.full_like(risk_B, counts_2B[1].sum() / max(totals_B.sum(), _TINY))
    return Fit(fitted, line_2[1] / spread, *(_compute_inflation(fitted, one_B) for one_B in (risk_B, prevalence_B)))


def _compute_inflation(curve: Curve, risk_B: Floats) -> float:
    """Compare the Fisher information about the slope without and with the noise."""
    scores_B = curve.limits_B2.mean(axis=1)
    sampling_B = curve.counts_2B.sum(axis=0) * risk_B * (1 - risk_B) + _TINY
    noise_B = curve.noise_2[0] * risk_B**2 + curve.noise_2[1] * (1 - risk_B) ** 2
    exact, noisy = (
        weights_B @ ((scores_B - np.average(scores_B, weights=weights_B)) ** 2 + _TINY)
        for weights_B in (sampling_B, sampling_B**2 / (sampling_B + noise_B))
    )
    return float(1 + _NOISE_MARGIN * (exact / noisy - 1))


def estimate_auc(fit: Fit, exact: float | None = None) -> Interval | None:
    """Return the AUC, or None if a class is absent. ``exact`` is its value from finer bins."""
    counts_2B = fit.curve.counts_2B
    negatives, positives = counts_2B.sum(axis=1).tolist()
    if min(negatives, positives) <= 0:
        return None
    value, unresolved = exact, 0.0
    if value is None:
        value, unresolved = fit.compute_auc(), measure_ties(counts_2B) ** 2 / 2
    # Hanley-McNeil's variance with the mean class size, raised to DeLong's where the classes differ in spread.
    auc_G = CANDIDATES_G
    shape_G = (1 - auc_G) / (2 - auc_G) + auc_G / (1 + auc_G)
    variance_G = auc_G * (1 - auc_G) * (1 + ((negatives + positives) / 2 - 1) * shape_G) / (negatives * positives)
    variance_G += max(0.0, _compute_delong(counts_2B) - np.interp(value, auc_G, variance_G))
    inflations = fit.chance_inflation, fit.inflation
    variance_G *= np.interp((auc_G - 0.5) * np.sign(value - 0.5), (0, abs(value - 0.5)), inflations)
    found = invert_test(value, value - auc_G, variance_G + (unresolved / Z) ** 2)
    if (counts_2B.sum(axis=1) ** 2 < Z**2 * counts_2B.shape[1] * fit.curve.noise_2).any():
        return replace(found, high=1.0)  # noise could make up a whole class, and hide even a perfect ranking
    return found


def list_thresholds(fit: Fit) -> list[dict[str, Any]]:
    """Return the sensitivity and the specificity if a probability above each edge counts as positive."""
    curve, rows = fit.curve, []
    for index in range(1, len(curve.limits_B2)):
        below_2, above_2 = (part.sum(axis=1) for part in np.split(curve.counts_2B, [index], axis=1))
        noise_below_2 = index * curve.noise_2
        noise_above_2 = (len(curve.limits_B2) - index) * curve.noise_2
        sensitivity = estimate_rate(above_2[1], below_2[1], noise_above_2[1], noise_below_2[1])
        specificity = estimate_rate(below_2[0], above_2[0], noise_below_2[0], noise_above_2[0])
        if sensitivity and specificity:
            rates = {"sensitivity": sensitivity.to_json(), "specificity": specificity.to_json()}
            rows.append({"threshold": float(to_probability(curve.limits_B2[index, 0])), **rates})
    return rows


def to_probability(scores: Floats) -> Floats:
    """Return the probabilities of log-odds."""
    return (1 + np.tanh(scores / 2)) / 2


def to_midranks(counts_B: Floats) -> Floats:
    """Return the share of the examples below the middle of each bin."""
    return np.asarray((np.cumsum(counts_B) - counts_B / 2) / counts_B.sum())


def _compute_delong(counts_2B: Floats) -> float:
    variance = 0.0
    for own_B, other_B in (counts_2B, counts_2B[::-1]):
        ranks_B = to_midranks(other_B)
        variance += own_B @ (ranks_B - np.average(ranks_B, weights=own_B)) ** 2 / own_B.sum() ** 2
    return variance


def _invert_information(design_B2: Floats, weights_B: Floats) -> Floats:
    information_22 = design_B2.T @ (design_B2 * weights_B[:, None])
    return np.asarray(
        np.linalg.inv(information_22 + _RIDGE_22 * (1 + _TINY * information_22.trace()))
    )  # never singular


def _list_limits(edges_E: Floats) -> Floats:
    return np.stack([[edges_E[0] - _OUTER_WIDTH, *edges_E], [*edges_E, edges_E[-1] + _OUTER_WIDTH]], axis=1)
