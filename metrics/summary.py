"""Metrics from counts, as scikit-learn defines them. Shape suffixes: C classes, B bins, K counters."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from .curves import Curve, denoise
from .layout import MAX_CURVES, NUM_CALIBRATION_BINS, OFFSET_STEPS, CountLayout
from .performance import list_present
from .predictions import tabulate_matrix
from .ranks import Floats, compute_sketch_auc, measure_ties
from .segmentation import is_measured

_NUM_RESAMPLES = 32
_SIGNIFICANT = 2.0  # standard deviations of the noise above which a bin of the calibration curve counts as filled

Sections = Mapping[str, Floats]


@dataclass(frozen=True, slots=True)
class Summary:
    """The metrics of some counts.

    Attributes:
        metrics: The metrics by name. An undefined one is NaN.
        tables: The first model's "confusion_matrix", "per_class" metrics and "calibration" curve, as JSON values.
        num_nan: The number of predictions with a NaN score, if the counts are exact.
        tied: The share of the pairs of a positive and a negative that fall into one bin, if the counts are noisy.
    """

    metrics: dict[str, float]
    tables: dict[str, Any] = field(default_factory=dict)
    num_nan: int = 0
    tied: float = 0.0


def summarise(layout: CountLayout, values_K: Floats, deviation_K: Floats | None = None) -> Summary:
    """Compute the metrics of every model. ``deviation_K`` is the standard deviation of each counter's noise."""
    noise = layout.split(np.zeros(layout.size) if deviation_K is None else deviation_K)
    models = [_summarise_model(layout, *pair) for pair in zip(layout.split(values_K), noise, strict=True)]
    named = zip(layout.prefixes, models, strict=True)
    metrics = {prefix + name: value for prefix, one in named for name, value in one.metrics.items()}
    return replace(models[0], metrics={name: metrics[name] for name in layout.metrics})


def estimate_errors(layout: CountLayout, values_K: Floats, deviation_K: Floats) -> dict[str, float]:
    """Estimate the standard error that the noise gives each metric, by adding as much noise again."""
    draws = np.random.default_rng(0).normal(values_K, deviation_K, (_NUM_RESAMPLES, layout.size))
    samples = [summarise(layout, draw_K, deviation_K).metrics for draw_K in draws]
    # A metric that the noise can make undefined may be anywhere between 0 and 1.
    filled = {
        name: [i % 2 if math.isnan(s[name]) else s[name] for i, s in enumerate(samples)] for name in layout.metrics
    }
    return {name: float(np.std(values, ddof=1)) for name, values in filled.items()}


def average_defined(values_C: Floats) -> float:
    """Return the mean of the values that are not NaN, or NaN if there are none."""
    defined = values_C[~np.isnan(values_C)]
    return float(defined.mean()) if len(defined) else math.nan


def _summarise_scans(layout: CountLayout, sections: Sections, noise: Sections) -> Summary:
    metrics, per_class = {}, {}
    for name in layout.scan_metrics:
        rows = [one.clip(0) * is_measured(name, one, own) for one, own in zip(sections[name], noise[name], strict=True)]
        means = [float(hits / (hits + misses)) if hits + misses else None for hits, misses, _ in rows]
        metrics[name] = math.nan if means[0] is None else means[0]
        per_class[name] = [*[None] * layout.indices.start, *means[1:]]
    tables = {"per_class": per_class} if layout.num_classes <= MAX_CURVES else {}
    return Summary(metrics, tables, 0 if layout.noisy else math.ceil(sections["totals"][2]))


def _summarise_model(layout: CountLayout, sections: Sections, noise: Sections) -> Summary:
    if layout.is_segmentation:
        return _summarise_scans(layout, sections, noise)
    rates = _compute_rates(layout, sections["table"])
    metrics = {name: _average_classes(layout, name, values_C, rates["f1"]) for name, values_C in rates.items()}
    tables: dict[str, Any] = {}
    if layout.has_matrix:
        tables["confusion_matrix"] = np.rint(np.maximum(sections["table"], 0)).astype(np.int64).tolist()
    ties_C = np.zeros(0)
    if layout.ranks:
        pairs = zip(sections["ranks"], noise["ranks"], strict=True)
        rates["auc"], ties_C = np.array([_compute_auc(layout, *pair) for pair in pairs]).T
        if layout.kind != "binary":
            present = list_present(layout, sections["table"], noise["table"])
            rates["auc"][np.setdiff1d(range(layout.num_classes), present)] = math.nan
        metrics["auc"] = average_defined(rates["auc"])
    if layout.calibration:
        metrics["ece"], tables["calibration"] = _calibrate(sections["calibration"], float(noise["calibration"][0, 0]))
    if layout.kind != "binary" and layout.num_classes <= MAX_CURVES:
        listed = {name: rates[name].tolist() for name in layout.metrics if name in rates}
        tables["per_class"] = {name: [None if math.isnan(v) else v for v in values] for name, values in listed.items()}
    if layout.noisy:
        tied = average_defined(ties_C)
        return Summary(metrics, tables, tied=0.0 if math.isnan(tied) else tied)
    num_predictions, num_correct, num_nan = sections["totals"].tolist()
    metrics["accuracy"] = min(1.0, num_correct / num_predictions) if num_predictions else math.nan
    return Summary(metrics, tables, math.ceil(num_nan))


def _compute_rates(layout: CountLayout, table: Floats) -> dict[str, Floats]:
    """Return each class's rates, with NaN for 0 / 0."""
    # Negative counts are clipped after the sums over a matrix, in which their noise partly cancels.
    tp_C, fp_C, fn_C, tn_C = (tabulate_matrix(table) if layout.has_matrix else table).T
    if not layout.is_multilabel:
        tn_C = (tp_C + fn_C).sum() - tp_C - fp_C - fn_C
    tp_C, fp_C, fn_C, tn_C = (np.maximum(one_C, 0) for one_C in (tp_C, fp_C, fn_C, tn_C))
    with np.errstate(invalid="ignore"):
        return {
            "precision": tp_C / (tp_C + fp_C),
            "recall": tp_C / (tp_C + fn_C),
            "specificity": tn_C / (tn_C + fp_C),
            "f1": 2 * tp_C / (2 * tp_C + fp_C + fn_C),
        }


def _average_classes(layout: CountLayout, name: str, values_C: Floats, f1_C: Floats) -> float:
    """Return the positive class's rate, or the macro average with ``zero_division=0``."""
    if layout.kind == "binary":
        predicts_none = name == "precision" and f1_C[1] == 0
        return 0.0 if predicts_none else float(values_C[1])
    if name == "specificity":
        return average_defined(values_C[~np.isnan(f1_C) | layout.is_multilabel])
    # Like scikit-learn, leave out a class that is neither present nor predicted, but not such a label.
    included_C = ~np.isnan(f1_C) | (layout.kind == "multilabel")
    return average_defined(np.nan_to_num(values_C[included_C]))


def _compute_auc(layout: CountLayout, counts: Floats, deviation: Floats) -> tuple[float, float]:
    """Return a class's AUC, and the share of its pairs that the bins leave unordered."""
    if not layout.noisy:
        return compute_sketch_auc(counts), 0.0
    fit = denoise(Curve.read(counts, deviation))
    return fit.compute_auc(), measure_ties(fit.curve.counts_2B)


def _calibrate(bins_B3: Floats, deviation: float) -> tuple[float, list[dict[str, float]]]:
    """Return the expected calibration error and the filled bins of the calibration curve."""
    curve = []
    for index, (negatives, positives, offset) in enumerate(bins_B3.tolist()):
        if (count := negatives + positives) > _SIGNIFICANT * math.sqrt(2) * deviation:
            place = min(max(0.5 + NUM_CALIBRATION_BINS * offset / OFFSET_STEPS / count, 0.0), 1.0)
            observed = min(max(positives / count, 0.0), 1.0)
            curve.append({"predicted": (index + place) / NUM_CALIBRATION_BINS, "observed": observed, "count": count})
    error = sum(one["count"] * abs(one["predicted"] - one["observed"]) for one in curve)
    return (error / sum(one["count"] for one in curve) if curve else math.nan), curve
