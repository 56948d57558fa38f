"""The bounded contribution of one privacy unit to noisy counts. Shape suffixes: K counters, S scans."""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import lru_cache

import numpy as np

from ..metrics.layout import FALSE_ALARMS, OFFSET_STEPS, CountLayout
from ..metrics.predictions import CountedMetrics, Predictions
from ..metrics.ranks import Floats, Integers

# Relative squared norm of each section. A histogram has many bins, so it needs more of the budget than a table.
_SHARES = {"table": 1.0, "calibration": 1.0, "ranks": 3.0}
_OFFSET_WEIGHT = 10.0  # a probability is at most 0.05 from the centre of its bin
# The same for a segmentation, where they add up to 1. A pair is for the mean and for all structures together. One
# person's scans can fill every section, since some may have a structure that others lack.
_FIXED_MASK_SHARE, _OVERLAP_SHARES, _ALARM_SHARES = 1 / 3, (1 / 3, 1 / 6), (1 / 18, 1 / 9)
_SCORE_WEIGHTS = np.sqrt([1, 1, 8])  # x² + (1 - x)² + 8 x² (1 - x)² is at most 1, so the variance costs nothing


def clip_counts(counts_K: Integers, layout: CountLayout) -> Floats:
    """Weight one example's counts, and scale them down to an L2 norm of at most 1.

    The weights give one prediction a norm of at most 1, so only examples with several, such as texts, are scaled.
    """
    weighted_K = counts_K * compute_weights(layout)
    limit = math.sqrt(1 - _FIXED_MASK_SHARE * layout.is_segmentation)
    return weighted_K / max(1.0, float(np.linalg.norm(weighted_K)) / limit)


def count_scans(units: Iterable[object], layout: CountLayout) -> Floats:
    """Return the weighted counts of a segmentation. A unit is an example, or a list of a person's examples.

    A unit adds the means over its scans, and its scans share one weight in the fit of the fixed mask. It thus moves the
    result by at most the share of its examples that have not failed.
    """
    counts_K, firsts, weights = np.zeros(layout.size), [], []
    for unit in units:
        examples = _list_examples(unit)
        counted = [one for one in examples if isinstance(one, CountedMetrics)]
        sources = [one.source for one in counted if one.can_fill(layout)]
        if not sources:
            continue
        share, models = len(sources) / len(examples), list(map(Predictions.merge, zip(*sources, strict=True)))
        counts_K += share * clip_counts(CountedMetrics({}, layout, models).count(layout), layout)
        is_scored_S = ~np.isnan(models[0].score_scans(layout)[:, 0])
        firsts.append(models[0])
        weights.append(share * is_scored_S / max(1, is_scored_S.sum()))
    if firsts:
        sums_2 = Predictions.merge(firsts).score_fixed_mask(layout, np.concatenate(weights))
        weights_2 = layout.split(compute_weights(layout))[0]["fixed_mask"]
        layout.split(counts_K)[0]["fixed_mask"][:] = sums_2 * OFFSET_STEPS * weights_2
    return counts_K


def _list_examples(unit: object) -> list[object]:
    return unit if isinstance(unit, list) else [unit]


@lru_cache(maxsize=16)
def compute_weights(layout: CountLayout) -> Floats:
    """Return the weight of each counter. Its noise is inversely proportional to it."""
    weights_K = np.ones(layout.size)
    (_weigh_scans if layout.is_segmentation else _weigh_classes)(layout, weights_K)
    weights_K.flags.writeable = False
    return weights_K


def _weigh_scans(layout: CountLayout, weights_K: Floats) -> None:
    weights_K /= OFFSET_STEPS * math.sqrt(layout.num_models)
    for sections in layout.split(weights_K):
        sections["fixed_mask"] *= math.sqrt(_FIXED_MASK_SHARE)
        for name in layout.scan_metrics:
            shares = _ALARM_SHARES if name == FALSE_ALARMS else np.divide(_OVERLAP_SHARES, len(layout.scan_metrics) - 1)
            sections[name][0] *= _SCORE_WEIGHTS * math.sqrt(shares[0])
            sections[name][1:] *= _SCORE_WEIGHTS * math.sqrt(shares[1] / len(layout.indices))


def _weigh_classes(layout: CountLayout, weights_K: Floats) -> None:
    num_labels = layout.num_classes if layout.kind == "multilabel" else 1
    total = layout.num_models * sum(_SHARES[name] for name in layout.shapes)
    for sections in layout.split(weights_K):
        for name, weights in sections.items():
            weights *= math.sqrt(_SHARES[name] / total / num_labels)
        if layout.kind == "multiclass" and not layout.has_matrix:  # an error is one class's FP and another's FN
            sections["table"][:, 1:] /= math.sqrt(2)
        if layout.calibration:  # all labels of an example can fall into one bin
            sections["calibration"] /= math.hypot(1, _OFFSET_WEIGHT * 0.05) * math.sqrt(num_labels)
            sections["calibration"][:, 2] *= _OFFSET_WEIGHT / OFFSET_STEPS
        if layout.ranks and layout.kind == "multiclass":  # an example is positive in one curve and negative in the rest
            sections["ranks"] /= math.sqrt(2)
            sections["ranks"][:, 0] /= math.sqrt(layout.num_classes - 1)
