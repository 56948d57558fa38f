"""The bounded contribution of one example to the counts of private evaluation. Shape suffixes: K counters."""

from __future__ import annotations

import math
from functools import lru_cache

import numpy as np

from ..core.counts.layout import OFFSET_STEPS, CountLayout
from ..core.counts.ranks import Floats, Integers

# Relative squared norm of each section. A histogram has many bins, so it needs more of the budget than a table.
_SHARES = {"table": 1.0, "calibration": 1.0, "ranks": 3.0}
_OFFSET_WEIGHT = 10.0  # a probability is at most 0.05 from the centre of its bin


def clip_counts(counts_K: Integers, layout: CountLayout) -> Floats:
    """Weight one example's counts, and scale them down to an L2 norm of at most 1.

    The weights give one prediction a norm of at most 1, so only examples with several, such as images, are scaled.
    """
    weighted_K = counts_K * compute_weights(layout)
    return weighted_K / max(1.0, float(np.linalg.norm(weighted_K)))


@lru_cache(maxsize=16)
def compute_weights(layout: CountLayout) -> Floats:
    """Return the weight of each counter. Its noise is inversely proportional to it."""
    weights_K = np.ones(layout.size)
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
    weights_K.flags.writeable = False
    return weights_K
