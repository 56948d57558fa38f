"""The performance of a classifier or a segmentation model with confidence intervals, from its counts.

Shape suffixes: C classes, 4 the TP, FP, FN and TN of a class, B bins, K counters.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import astuple, replace
from functools import cached_property
from typing import Any

import numpy as np

from ..core.counts.intervals import Interval, average_intervals, estimate_rate, estimate_score
from .curves import Curve, Fit, denoise, estimate_auc, list_thresholds, to_probability
from .layout import FALSE_ALARMS, MAX_CURVES, NUM_CALIBRATION_BINS, OFFSET_STEPS, CountLayout
from .predictions import tabulate_matrix
from .ranks import Floats, compute_sketch_auc
from .risks import compare_rates, estimate_excess_loss, estimate_rate_ratio, estimate_slope
from .segmentation import is_measured

TP, FP, FN, TN = range(4)

# The cells that each rate counts as hits and as misses.
_RATES = {"recall": (TP, [FN]), "specificity": (TN, [FP]), "precision": (TP, [FP]), "iou": (TP, [FP, FN])}
_MIN_GROUP = 20  # examples behind a point of the calibration curve
_MIN_GROUP_DEVIATIONS = 5  # the same in standard deviations of its noise
_MIN_CLASS_DEVIATIONS = 3  # a class with a smaller noisy count may have no example


class Performance:
    """The estimates that follow from the counts of an evaluation's first model.

    Args:
        deviation_K: The standard deviation of each counter's noise.
        num_examples: The number of examples, or 0 to count the predictions. An example's pixels or tokens are not
            independent, so the intervals rest on this number.
        tolerance: The error that an AUC from exact counts may have.
        num_sites: The number of sites in the sum.
    """

    def __init__(
        self,
        layout: CountLayout,
        values_K: Floats,
        deviation_K: Floats,
        num_examples: float,
        tolerance: float = 0.0,
        num_sites: int = 1,
    ) -> None:
        self.layout, self.values_K, self.deviation_K = layout, values_K, deviation_K
        self._tolerance, self.num_sites, self.indices = tolerance, num_sites, layout.indices
        self._sections, self._noise = layout.split(values_K)[0], layout.split(deviation_K)[0]
        self.num_examples = num_examples
        if layout.is_segmentation:
            return
        num_predictions = max(1.0, _count_predictions(layout, self._sections["table"]))
        self.num_examples = num_examples or num_predictions
        self._scale = 1.0  # clipping has given each example of noisy counts a weight of at most 1
        if not layout.noisy:
            self._scale = min(1.0, max(1.0, self.num_examples) / num_predictions)
        self.table_C4, self.noise_C4 = _tabulate(layout, self._scale * self._sections["table"], self._noise["table"])

    @cached_property
    def present(self) -> list[int]:
        """The classes of a macro AUC."""
        return list_present(self.layout, self._sections["table"], self._noise["table"])

    @cached_property
    def curves(self) -> dict[int, Curve]:
        """The histograms of the scores by class, if there are any."""
        if not self.layout.ranks:
            return {}
        rows = zip(self.indices, self._sections["ranks"], self._noise["ranks"], strict=True)
        return {index: Curve.read(self._scale * counts, noise) for index, counts, noise in rows}

    @cached_property
    def _fits(self) -> dict[int, Fit]:
        return {index: denoise(curve) for index, curve in self.curves.items() if index in self.present}

    @cached_property
    def _aucs(self) -> dict[int, Interval | None]:
        if self.layout.noisy:
            return {index: estimate_auc(fit) for index, fit in self._fits.items()}
        pairs = zip(self._fits.items(), self._sections.get("ranks", ()), strict=True)
        return {index: estimate_auc(fit, compute_sketch_auc(one, self._tolerance)) for (index, fit), one in pairs}

    @cached_property
    def risk_curves(self) -> list[Curve]:
        """The finest histogram of each class, if the scores may be the log-odds of probabilities."""
        if self.layout.noisy:
            return [curve.trim() for curve in self.curves.values()]
        if self.layout.calibration:  # otherwise the scores may be margins
            return [Curve.read_fine(self._scale * sketch) for sketch in self._sections.get("ranks", ())]
        return []

    def estimate_class(self, metric: str, index: int) -> Interval | None:
        """Return a metric of one class, or None if it is undefined."""
        if self.layout.is_segmentation:
            return self._estimate_scans(metric, 1 + self.indices.index(index))
        if metric == "auc":
            return self._aucs.get(index)
        if metric == "f1":
            iou = self.estimate_class("iou", index)
            return iou and Interval(*(2 * one / (1 + one) for one in (iou.value, iou.low, iou.high)))
        hit, misses = _RATES[metric]
        cells_4, noise_4 = np.maximum(self.table_C4[index], 0), self.noise_C4[index]
        return estimate_rate(cells_4[hit], cells_4[misses].sum(), noise_4[hit], noise_4[misses].sum())

    def estimate(self, metric: str) -> Interval | None:
        """Return the macro average of a metric over the classes that have it, or else its mean over the scans."""
        if self.layout.is_segmentation:
            return self._estimate_scans(metric, 0)
        return self.average(self.estimate_class(metric, index) for index in self.indices)

    def _estimate_scans(self, metric: str, row: int) -> Interval | None:
        cluster_size = 1.0
        if not self.layout.noisy:  # an example may hold several patches, and a person may have several examples
            num_scans, squares, _ = self._sections["totals"]
            cluster_size = max(1.0, squares / max(1.0, min(num_scans, self.num_examples or num_scans)))
        sums_3, deviation_3 = (one[metric][row] / OFFSET_STEPS for one in (self._sections, self._noise))
        return (
            estimate_score(sums_3, deviation_3**2, cluster_size) if is_measured(metric, sums_3, deviation_3) else None
        )

    def estimate_fixed_mask(self) -> Interval | None:
        """Return the Dice of each site's best fixed mask, with an interval for the noise alone.

        A mask is fitted to the scans that score it, which is worth about one perfect scan at each site.
        """
        # In fixed-point steps, the sampling variance vanishes.
        found = estimate_rate(*self._sections["fixed_mask"], *self._noise["fixed_mask"] ** 2)
        count = self.num_examples or self._sections["fixed_mask"].sum() / OFFSET_STEPS
        if found is None or count <= self.num_sites:
            return None
        return Interval(*(max(0.0, 1 - (1 - one) * count / (count - self.num_sites)) for one in astuple(found)))

    def average(self, by_class: Iterable[Interval | None]) -> Interval | None:
        """Return the mean of estimates for several classes, which rest on the same examples."""
        parts = [one for one in by_class if one]
        if not parts:
            return None
        correlation = 1 / max(1, len(parts) - 1)
        mean = average_intervals(parts, correlation)
        if not self.layout.noisy:
            return mean
        # Noise pulls wide estimates, and those at a bound, towards 0.5. That does not average out.
        width = np.mean([one.high - one.low for one in parts])
        at_bound = np.mean([min(one.low, 1 - one.high) == 0 for one in parts])
        wider = average_intervals(parts, min(1.0, correlation + float(max(width, at_bound))))
        if mean.value < 0.5:
            return Interval(mean.value, wider.low, mean.high)
        return Interval(mean.value, mean.low, wider.high)

    def estimate_accuracy(self) -> Interval | None:
        """Return the accuracy, if each example has one class."""
        if self.layout.kind not in ("binary", "multiclass"):
            return None
        return estimate_rate(*self.table_C4[:, [TP, FN]].sum(axis=0), *self.noise_C4[:, [TP, FN]].sum(axis=0))

    def estimate_majority(self) -> float:
        """Return the share of the largest class, which is the accuracy of the best constant prediction."""
        true_C = self.table_C4[:, TP] + self.table_C4[:, FN]
        return float(np.clip(true_C.max() / max(1.0, true_C.sum()), 0, 1))

    def list_classes(self, *, with_thresholds: bool = True) -> list[dict[str, Any]]:
        """Return the row of each class, or of the most frequent ones if there are very many."""
        names = {"sensitivity": "recall"} | {name: name for name in ("specificity", "precision", "dice", "auc")}
        if self.layout.is_segmentation:
            counts_C = np.pad(self._sections["dice"][1:, :2].sum(axis=1) / OFFSET_STEPS, (self.indices.start, 0))
        else:
            counts_C = (self.table_C4[:, TP] + self.table_C4[:, FN]) / self._scale
        rows = []
        for index in sorted(sorted(self.indices, key=lambda index: -counts_C[index])[:MAX_CURVES]):
            row: dict[str, Any] = {"index": index, "count": max(0.0, float(counts_C[index]))}
            if not self.layout.is_segmentation:
                share = self._scale * counts_C[index] / max(1.0, self.table_C4[index].sum())
                row["share"] = min(1.0, max(0.0, float(share)))
            for name, metric in (names | {FALSE_ALARMS: FALSE_ALARMS}).items():
                if metric in self.layout.metrics and (found := self.estimate_class(metric, index)):
                    row[name] = found.to_json()
            if with_thresholds and index in self._fits:
                row["thresholds"] = list_thresholds(self._fits[index])
            if len(self.risk_curves) > 1:
                row["rates"] = compare_rates(self.risk_curves[index], len(self.risk_curves))
            rows.append(row)
        return rows

    def list_calibration(self) -> list[dict[str, Any]]:
        """Return the points of the calibration curve. Without counts of its own, it follows from the ROC curves."""
        if self.layout.calibration:
            counts_2B, offsets_B = self._sections["calibration"][:, :2].T, self._sections["calibration"][:, 2]
            places_B = NUM_CALIBRATION_BINS * offsets_B / OFFSET_STEPS / np.maximum(counts_2B.sum(axis=0), 1)
            predicted_B = (np.arange(NUM_CALIBRATION_BINS) + np.clip(0.5 + places_B, 0, 1)) / NUM_CALIBRATION_BINS
            return _group_bins(self._scale * counts_2B, self._noise["calibration"][0, :2] ** 2, predicted_B)
        if not self.layout.noisy:
            return []
        curves = list(self.curves.values())
        if not curves:
            return []
        counts_2B = np.sum([one.counts_2B for one in curves], axis=0)
        total = Curve(counts_2B, len(curves) * curves[0].noise_2, curves[0].limits_B2).trim()
        return _group_bins(total.counts_2B, total.noise_2, to_probability(total.limits_B2.mean(axis=1)))

    def assess_risks(self) -> dict[str, dict[str, float]]:
        """Return the excess log loss and, with two classes, the rate ratio and the slope, as far as they are known."""
        if self.layout.is_multilabel and self.layout.num_classes > 1:
            return {}
        curves = self.risk_curves
        found = {"excess_loss": estimate_excess_loss(curves)}
        if self.layout.noisy:  # the outer bins clip the scores, and the trimmed ones can hide a few large losses
            near, whole = found["excess_loss"], estimate_excess_loss(list(self.curves.values()))
            found = {"clipped_excess_loss": near and whole and replace(near, high=max(near.high, whole.high))}
        if len(curves) == 1:
            slope = "trimmed_slope" if self.layout.noisy else "slope"  # it omits the outer bins
            found |= {"rate_ratio": estimate_rate_ratio(curves[0]), slope: estimate_slope(curves[0])}
        return {name: interval.to_json() for name, interval in found.items() if interval}

    def to_json(self, metrics: Mapping[str, float], *, with_thresholds: bool) -> dict[str, Any]:
        """Return the intervals of the pooled ``metrics``, the classes and the calibration."""
        intervals = {}
        if accuracy := self.estimate_accuracy():
            intervals["accuracy"] = accuracy.to_json()
        for name, value in metrics.items():
            if name in (*_RATES, "f1", "dice", FALSE_ALARMS, "auc") and (found := self.estimate(name)):
                # A macro average counts an undefined rate as 0, which the interval must allow for.
                low = max(0.0, found.low - max(0.0, found.value - value))
                intervals[name] = Interval(value, min(low, value), max(found.high, value)).to_json()
        return {
            "kind": self.layout.kind,
            "metrics": intervals,
            "classes": self.list_classes(with_thresholds=with_thresholds),
            "calibration": self.list_calibration(),
            "risks": self.assess_risks(),
        }


def list_present(layout: CountLayout, table: Floats, deviation: Floats) -> list[int]:
    """Return the classes whose positives and negatives stand out from the noise, or all if none does.

    This reads the table, whose noise is independent of that of the ROC curves, and so does not bias their AUCs.
    """
    indices = list(range(layout.kind == "binary", layout.num_classes))
    if not layout.noisy:
        return indices
    table_C4, noise_C4 = _tabulate(layout, table, deviation)
    is_present_C = np.ones(layout.num_classes, bool)
    for cells in ([TP, FN], [TN, FP]):
        is_present_C &= table_C4[:, cells].sum(axis=1) > _MIN_CLASS_DEVIATIONS * np.sqrt(noise_C4[:, cells].sum(axis=1))
    return [index for index in indices if is_present_C[index]] or indices


def _count_predictions(layout: CountLayout, table: Floats) -> float:
    if layout.has_matrix:
        return float(table.sum())
    if layout.kind == "multiclass":
        return float(table[:, [TP, FN]].sum())
    return float(table.sum(axis=1).max())


def _tabulate(layout: CountLayout, table: Floats, deviation: Floats) -> tuple[Floats, Floats]:
    """Return the four cells of each class, and the variances of their noise."""
    table_C4, noise_C4 = table.copy(), deviation**2
    if layout.has_matrix:
        table_C4, noise_C4 = tabulate_matrix(table_C4), tabulate_matrix(noise_C4)
    if not layout.is_multilabel:
        table_C4[:, TN] = table_C4[:, [TP, FN]].sum() - table_C4[:, :TN].sum(axis=1)
        noise_C4[:, TN] = noise_C4[:, [TP, FN]].sum()
    return table_C4, noise_C4


def _group_bins(counts_2B: Floats, noise_2: Floats, predicted_B: Floats) -> list[dict[str, Any]]:
    """Join neighbouring bins until each group has enough examples for its observed frequency to say something."""
    totals_B, groups, start = counts_2B.sum(axis=0), [], 0
    for end in range(1, len(totals_B) + 1):
        least = max(_MIN_GROUP, _MIN_GROUP_DEVIATIONS * math.sqrt((end - start) * noise_2.mean()))
        if min(totals_B[start:end].sum(), totals_B[end:].sum()) >= least:
            groups.append(range(start, end))
            start = end
    points = []
    for bins in (*groups, range(start, len(totals_B))):
        negatives, positives = counts_2B[:, bins].sum(axis=1).tolist()
        observed = estimate_rate(positives, negatives, *(len(bins) * noise_2[::-1]))
        if observed and negatives + positives >= 1:
            predicted = float(np.average(predicted_B[bins], weights=np.maximum(totals_B[bins], 0)))
            points.append({"predicted": predicted, "count": negatives + positives, "observed": observed.to_json()})
    return points
