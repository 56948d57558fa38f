"""The scales of raw inputs and small targets, which the server folds into new layers.

The weights always apply to raw values. A first layer with the weight W trains like one with the weight W · scale on
standardised inputs. See docs/design/scaling.md.

Shape suffixes: D trainable values, I inputs and O outputs of a layer, R rows, E all histograms, H bins, K coarse bins.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from ...core.review_rules import ADAPTED
from ...models.layout import Layout
from ...models.structure import Layer, find_structure
from ..interface import ServerRound, Vector
from ..scaling.comparison import MAX_LISTED, MOST_NOISE
from ..scaling.histograms import COARSE, FINE, FLAGS, LOWEST_POWER, NUM_BINS, Mask, encode_rows, list_estimates
from .direction import Tuning, apply_centres, view_tensors
from .initial_head import looks_untrained
from .statistics import Floats, Scales

# Centring and the step lengths cope with columns and targets within these limits.
LARGE_VALUE, MOST_LARGE_VALUES = 8.0, 0.03  # at most 1/64 of a standardised column is that large
SMALLEST_COLUMN, WIDEST_RATIO = 1 / 32, 6.0
SMALLEST_TARGET = 0.2
_LEAST_MISFIT = 1.5  # of the initial outputs, in scales of the targets; the best constant has 1
_SIGNIFICANT, _LONGEST_TAIL = 4.5, 64.0  # a bin's least count in deviations, and its largest value in column sizes
_MOSTLY = 0.75  # of a column's values
_CUTTING_NOISE, _MOST_CUT = 0.07, 3.0  # about this much cuts off the tails, and a column looks up to so much narrower
_FAR, _FEWEST_FAR = 256.0, 0.01  # a distance in scales that drowns a record's other inputs, and a share of the records
_POWERS = 4.0 ** (LOWEST_POWER + np.arange(COARSE.size // 2))
_VALUES_K = np.concatenate([[0, 1], _POWERS, -_POWERS])  # the flags, and the middles of the coarse bins


class Columns(NamedTuple):
    """The centres and scales of columns, whether they show above the noise, and their shares of large values and 0."""

    centres_I: Floats
    scales_I: Floats
    is_known_I: Mask
    large_I: Floats
    zeros_I: Floats


def fold_scales(
    round: ServerRound, layout: Layout, histograms_E: Vector, first: Scales
) -> tuple[Floats, Tuning] | None:
    """Return the initial weights for the measured scales with the settings that remain, or None if all suits already.

    Args:
        first: The estimates from the gradients of round 1.
    """
    structure, weights_D = find_structure(layout), round.received_D.astype(np.float64)
    count = structure.num_measured - structure.num_targets
    columns = estimate_spreads(histograms_E, count)
    inputs, targets = (
        Columns._make(one[part] for one in columns) for part in np.s_[:count, count : structure.num_measured]
    )
    views, centres = view_tensors(layout, weights_D), {layer: np.zeros(layer.width) for layer in structure.layers}
    scales, changes = {}, []
    if (layer := structure.scaled) and (scales_I := _choose_scales(round, inputs, layer, views)) is not None:
        centres[layer], scales[layer] = inputs.centres_I / scales_I, scales_I
        changes.append(f"the {count} inputs of {layer.weight}")
    if layer and not inputs.is_known_I.all() and np.abs(first.centres[layer]).max() > LARGE_VALUE:
        hidden = np.flatnonzero(~inputs.is_known_I).tolist()
        round.notify(
            f"The noise hides the scale of {len(hidden)} of the {count} inputs of {layer.weight}, such as "
            f"{hidden[:MAX_LISTED]}, so they may not be learned. Put foedus.Standardize first in the model."
        )
    residual = 2 * first.loss_scale.first_reach if first.loss_scale else 0.0  # as for a squared error
    if structure.head and structure.num_targets and _shrink_head(targets, structure.head, views, residual):
        changes.append("the targets")
    if not changes:
        return None
    round.inform(f"{ADAPTED} {' and '.join(changes)}. Round 2 measures again.")
    tuning = Tuning({}, centres, scales=scales)
    return apply_centres(layout, tuning, weights_D), tuning


def estimate_spreads(histograms_E: Vector | Floats, num_inputs: int) -> Columns:
    """Return the estimates of ``Standardize``, but no scale below the deviation that the coarse bins show.

    That layer compresses a column's tails. A linear one cannot, so too small a scale would drown the other columns.
    """
    counts_IH = histograms_E.astype(np.float64).reshape(-1, NUM_BINS)
    centres_I, scales_I, *_, noises_I = np.array(list_estimates(counts_IH)).T
    counts_IK = counts_IH[:, : COARSE.start + COARSE.size]
    is_real_IK = counts_IK > _SIGNIFICANT * np.quantile(np.abs(counts_IK), 0.8) / 1.28
    is_real_IK &= np.abs(_VALUES_K) <= _LONGEST_TAIL * np.hypot(centres_I, scales_I)[:, None]
    shares_IK = is_real_IK * np.hstack([FLAGS.read(counts_IH), COARSE.read(counts_IH)])
    totals_I = np.maximum(shares_IK.sum(axis=1), 1e-100)
    shares_IK /= totals_I[:, None]
    gaps_IK = centres_I[:, None].clip(*np.sort([_VALUES_K / 2, _VALUES_K * 2], axis=0)) - centres_I[:, None]
    distances_IK = np.minimum(2 * np.abs(gaps_IK), np.abs(_VALUES_K - centres_I[:, None]))
    least_I = np.sqrt((shares_IK * distances_IK**2).sum(axis=1))
    # If nearly all values are equal, the estimate may describe the noise beside them.
    is_flag_I = (FINE.read(counts_IH).max(axis=1) > _MOSTLY * totals_I) & (4 * scales_I < np.abs(centres_I))
    least_I = np.maximum(least_I, is_flag_I * np.maximum(1, np.abs(centres_I) / 4))
    cut_I = np.minimum(np.minimum(0.5, (noises_I / _CUTTING_NOISE) ** 4) * np.abs(centres_I), _MOST_CUT * scales_I)
    least_I[:num_inputs] = np.maximum(least_I, cut_I)[:num_inputs]  # too small a scale of the targets does no harm
    is_known_I = (scales_I > 0) & (noises_I < MOST_NOISE)
    large_I = shares_IK @ (np.abs(_VALUES_K) > LARGE_VALUE)
    return Columns(centres_I, np.maximum(scales_I, least_I), is_known_I, large_I, shares_IK[:, 0])


def find_hidden_tails(examples: list[Floats], noise: float) -> list[int]:
    """Return the inputs that have values far beyond their scale, in most measurements of these rows with this noise."""
    rows_RI, rng = np.concatenate(examples), np.random.default_rng(0)
    exact_IH = encode_rows(rows_RI) / np.mean([np.linalg.norm(encode_rows(one)) for one in examples[:32]])
    shares = []
    for _ in range(5):
        columns = estimate_spreads(rng.normal(exact_IH, noise), len(exact_IH))
        is_far_RI = np.abs(rows_RI - columns.centres_I) > _FAR * columns.scales_I
        shares.append(is_far_RI.mean(axis=0) * columns.is_known_I)
    return [*map(int, np.flatnonzero(np.median(shares, axis=0) > _FEWEST_FAR))]


def _choose_scales(round: ServerRound, inputs: Columns, layer: Layer, views: dict[str, Floats]) -> Floats | None:
    """Return the scales of a new layer's inputs, or None if it needs none."""
    centres_I, scales_I, is_known_I, large_I, zeros_I = inputs
    widest = float(np.max(scales_I * is_known_I))
    is_narrow_I = is_known_I & (WIDEST_RATIO * scales_I < min(1.0, widest)) & (zeros_I < 0.5)  # not a dark pixel
    is_narrow_I &= (centres_I < -1) | (3 * centres_I > -scales_I)  # a standardised skewed column lies in between
    if np.max(large_I * is_known_I) > MOST_LARGE_VALUES or 0 < widest < SMALLEST_COLUMN:
        scales_I = np.where(is_known_I, scales_I, np.maximum(scales_I, widest))  # or one could drown all others
    elif is_narrow_I.any():
        scales_I = np.where(is_narrow_I, scales_I / min(1.0, widest), 1.0)
    else:
        return None
    if not is_new_layer(layer, views):
        round.inform(f"The inputs of {layer.weight} are not standardised. It seems to be trained, and stays as it is.")
        return None
    return scales_I


def _shrink_head(targets: Columns, head: Layer, views: dict[str, Floats], residual: float) -> bool:
    """Give a new head the mean and the scale of small targets. Several share one scale, as the loss weights them."""
    scale, weight_OI = math.sqrt(np.mean(targets.scales_I**2)), views[head.weight]
    if not targets.is_known_I.all() or scale >= SMALLEST_TARGET or not is_new_layer(head, views):
        return False
    if len(views) == 2:  # round 1 has measured a linear model without its weight
        residual = float(np.linalg.norm(weight_OI))
    if weight_OI.any() and residual < _LEAST_MISFIT * scale:
        return False
    weight_OI *= scale
    views[head.bias][:] = targets.centres_I
    return True


def is_new_layer(layer: Layer, views: dict[str, Floats]) -> bool:
    """Return whether a layer has PyTorch's initial values, or the constant bias of another initialisation."""
    bias_O = views[layer.bias]
    if not bias_O.any() or (len(bias_O) > 1 and not np.ptp(bias_O)):
        return True
    return looks_untrained(np.append(views[layer.weight], bias_O), layer.width)
