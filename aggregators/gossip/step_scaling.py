"""Weighting by examples in gossip, whose mixing gives every site the same weight.

Under DP-SGD, the noise of a small site would otherwise dominate the mean. Shape suffix: D trainable values.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt


def choose_step_scale(num_examples: int, typical_examples: int, num_averaged: int) -> float:
    """Return the factor for a site's step. With the mean as ``typical_examples``, a full graph computes FedAvg.

    The factor is at most the number of models in the site's next average, so that this does not overshoot.
    """
    return min(num_examples / typical_examples, num_averaged)


def scale_step(
    before_D: npt.NDArray[np.float32], after_D: npt.NDArray[np.float32], scale: float
) -> npt.NDArray[np.float32]:
    """Return the weights after ``scale`` times the step."""
    return before_D + np.float32(scale) * (after_D - before_D)
