"""Statistical tests that distinguish two samples of protocol views (runs x quantities arrays of field elements)."""

from __future__ import annotations

import numpy as np
from foedus.extensions.frozen_modes.sharing.field import Elements, P

BINS = 8
CRITICAL = 56.0  # of BINS - 1 degrees of freedom, exceeded with probability 1e-9


def chi_squared(left: Elements, right: Elements) -> np.ndarray:
    """For each quantity, how far apart its two histograms over equal parts of the field are."""
    counts = [
        np.stack([(runs // np.uint64(P // BINS + 1) == part).sum(axis=0) for part in range(BINS)])
        for runs in (left, right)
    ]
    both = counts[0] + counts[1]
    return np.asarray(((counts[0] - counts[1]) ** 2 / np.maximum(both, 1)).sum(axis=0))


def distinct(left: Elements, right: Elements) -> bool:
    """Whether some value is one number in the one world, and never in the other."""
    fixed = (left == left[0]).all(axis=0)
    return bool((fixed & (right != left[0]).all(axis=0)).any())
