"""The metrics of each scan, and the Dice of the best mask that ignores the image.

Shape suffixes: S scans, C structures, 3 their TP, FP and FN, R the mean over structures and then each of them,
V points of the grid, B bytes of a mask, M masks, K sizes of a mask, N voxels.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from .layout import FALSE_ALARMS
from .ranks import Booleans, Floats, Integers

Masks = npt.NDArray[np.uint8]

NUM_POINTS = 1 << 15  # of the grid on which scans of any size are compared
_SIZES_K = np.unique(np.rint(2 ** np.linspace(0, 15, 121))).astype(np.int64)
_MASKS_AT_ONCE = 256
_MIN_DEVIATIONS = 3  # a smaller noisy number of scans may be 0


def choose_classes(scores_NC: npt.NDArray[np.floating[Any]]) -> Integers:
    """Return the class with the highest score. A single score is the log-odds of class 1."""
    return scores_NC.argmax(axis=1) if scores_NC.shape[1] > 1 else (scores_NC[:, 0] > 0).astype(np.int64)


def score_scans(overlaps_SC3: Integers, metric: str) -> Floats:
    """Return a metric of each scan, [S, R].

    As in MONAI, precision is NaN for a structure that the prediction lacks, and the other overlaps for one that the
    label lacks. Only the latter can be a false alarm, for which one voxel is enough.
    """
    hits_SC, false_SC, missed_SC = np.moveaxis(overlaps_SC3, -1, 0)
    counts_SC = hits_SC + (false_SC if metric == "precision" else missed_SC) > 0
    if metric == FALSE_ALARMS:
        values_SC, counts_SC = ~counts_SC & (false_SC > 0), ~counts_SC
    else:
        of_false, of_missed = {"dice": (0.5, 0.5), "iou": (1, 1), "precision": (1, 0), "recall": (0, 1)}[metric]
        values_SC = hits_SC / np.maximum(hits_SC + of_false * false_SC + of_missed * missed_SC, 1)
    with np.errstate(invalid="ignore"):
        mean_S = values_SC.sum(axis=1) / counts_SC.sum(axis=1)
    return np.column_stack([mean_S, np.where(counts_SC, values_SC, np.nan)])


def sum_scores(values_SR: Floats) -> Floats:
    """Return the sums of x, 1 - x and x (1 - x), [R, 3]. They give the mean of the scores and their variance."""
    return np.asarray(np.nansum([values_SR, 1 - values_SR, values_SR * (1 - values_SR)], axis=1).T)


def is_measured(metric: str, sums_3: Floats, deviation_3: Floats) -> bool:
    """Return whether sums give a metric. Often no scan lacks a structure, and its false alarms are then pure noise."""
    return metric != FALSE_ALARMS or bool(sums_3[:2].sum() > _MIN_DEVIATIONS * np.hypot(*deviation_3[:2]))


def locate_points(shape: tuple[int, ...]) -> Integers:
    """Return the flat indices of an even grid that spans a scan."""
    sizes = [size for size in shape if size > 1] or [1]
    side = int(NUM_POINTS ** (1 / len(sizes)) + 1e-6)
    axes = [((np.arange(side) + 0.5) * size / side).astype(np.int64) for size in sizes]
    return np.ravel(np.ravel_multi_index(np.ix_(*axes), sizes))


def pack_masks(masks_MV: Booleans) -> Masks:
    """Return masks on the grid as bits, [M, B]."""
    return np.packbits(np.pad(masks_MV, ((0, 0), (0, NUM_POINTS - masks_MV.shape[1]))), axis=1)


def score_fixed_mask(present_SC: Booleans, masks_MB: Masks, weights_S: Floats) -> Floats:
    """Return the weighted sums of Dice and of 1 - Dice over the scans, for the best fixed mask of each structure.

    Each result is an exact extremum over masks that do not depend on the scans. Adding scans of total weight w thus
    raises the two sums by amounts that are not negative, and add up to w. An approximate search would not ensure that.
    """
    scan_M, structure_M = np.nonzero(present_SC)
    weights_M = weights_S[scan_M] / present_SC.sum(axis=1)[scan_M]
    best = sum(_fit_mask(masks_MB[structure_M == one], weights_M[structure_M == one]) for one in set(structure_M))
    return np.array([best, max(0.0, weights_M.sum() - best)])


def _fit_mask(masks_MB: Masks, weights_M: Floats) -> float:
    """For a mask of k points, the sum of Dice is linear in the mask, so the k points of the highest gain are best."""
    masks_MB = masks_MB[:, masks_MB.any(axis=0)]  # the other points have no gain
    gains_KV = np.zeros((len(_SIZES_K), 8 * masks_MB.shape[1]))
    for start in range(0, len(masks_MB), _MASKS_AT_ONCE):
        part = slice(start, start + _MASKS_AT_ONCE)
        masks_MV = np.unpackbits(masks_MB[part], axis=1).astype(np.float64)
        gains_KV += 2 * weights_M[part] / (_SIZES_K[:, None] + masks_MV.sum(axis=1)) @ masks_MV
    return max(float(np.sort(gains_V)[-size:].sum()) for size, gains_V in zip(_SIZES_K, gains_KV, strict=True))
