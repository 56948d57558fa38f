"""The scales of raw inputs and small targets, which the server folds into new layers. Only public values are read here.

The weights always apply to raw values. A first layer with the weight W trains like one with the weight W · scale on
standardised inputs. See docs/design/scaling.md.

Shape suffixes: D trainable values, I inputs and O outputs of a layer, E the histograms of all columns.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from ...models.layout import Layout
from ...models.structure import Layer, find_structure
from ..interface import ServerRound, Vector
from ..scaling.comparison import MAX_LISTED, MOST_NOISE
from ..scaling.histograms import NUM_BINS, Estimate, list_estimates
from .direction import Tuning, apply_centres, view_tensors
from .initial_head import looks_untrained
from .statistics import Floats

# Centring and the step lengths cope with columns and targets within these limits.
LARGEST_COLUMN, SMALLEST_COLUMN, WIDEST_RATIO = 6.0, 1 / 32, 6.0
SMALLEST_TARGET = 0.2
_LEAST_MISFIT = 1.5  # of the initial outputs, in scales of the targets; the best constant has 1
_MOST_DOUBT = 36.0  # noise cuts off the tails, so a column may look narrower than this times its squared noise


def fold_scales(
    round: ServerRound, layout: Layout, histograms_E: Vector, residual: float
) -> tuple[Floats, Tuning] | None:
    """Return the initial weights for the measured scales with the settings that remain, or None if all suits already.

    Args:
        residual: The typical distance of the initial model's outputs from the targets.
    """
    structure, weights_D = find_structure(layout), round.received_D.astype(np.float64)
    estimates = list_estimates(histograms_E.astype(np.float64).reshape(-1, NUM_BINS))[: structure.num_measured]
    num_inputs = structure.num_measured - structure.num_targets
    views, centres = view_tensors(layout, weights_D), {layer: np.zeros(layer.width) for layer in structure.layers}
    scales, changes = {}, []
    if (layer := structure.scaled) and (found := _choose_columns(round, estimates[:num_inputs], layer, views)):
        centres[layer], scales[layer] = found
        changes.append(f"the {num_inputs} inputs of {layer.weight}")
    if (head := structure.head) and _shrink_head(estimates[num_inputs:], head, views, residual):
        changes.append("the targets")
    if not changes:
        return None
    round.inform(f"The initial weights were adapted to the scale of {' and '.join(changes)}. Round 2 measures again.")
    tuning = Tuning({}, centres, scales=scales)
    return apply_centres(layout, tuning, weights_D), tuning


def _choose_columns(
    round: ServerRound, estimates: Sequence[Estimate], layer: Layer, views: dict[str, Floats]
) -> tuple[Floats, Floats] | None:
    """Return the centres in units of the scales, and the scales. Return None unless a new layer needs them."""
    centres_I, scales_I, lows_I, highs_I, noises_I = np.array(estimates).T
    is_known_I = (scales_I > 0) & (noises_I < MOST_NOISE)
    scales_I = np.maximum(scales_I, _MOST_DOUBT * noises_I**2 * np.abs(centres_I))
    # The quantiles leave out a standardised rare flag, whose few large values set its scale.
    sizes_I = np.minimum(np.hypot(centres_I, scales_I), np.maximum(-lows_I, highs_I)) * is_known_I
    widest = np.max(np.minimum(scales_I, highs_I - lows_I) * is_known_I)
    is_narrow = (WIDEST_RATIO * scales_I < widest)[is_known_I].any() or 0 < widest < SMALLEST_COLUMN
    if sizes_I.max() <= LARGEST_COLUMN and not is_narrow:
        return None
    if not _is_new(layer, views):
        round.inform(f"The inputs of {layer.weight} are not standardised. It seems to be trained, and stays as it is.")
        return None
    if not is_known_I.all():
        hidden = np.flatnonzero(~is_known_I)
        round.notify(
            f"The noise hides the scale of {len(hidden)} of the {layer.width} inputs of {layer.weight}, such as "
            f"{hidden[:MAX_LISTED].tolist()}, so they may not be learned. Put foedus.Standardize first in the model."
        )
    # With too small a scale, one hidden column would drown all others.
    scales_I = np.where(is_known_I, scales_I, np.maximum(scales_I, scales_I[is_known_I].max()))
    return centres_I / scales_I, scales_I


def _shrink_head(estimates: Sequence[Estimate], head: Layer, views: dict[str, Floats], residual: float) -> bool:
    """Give a new head the mean and the scale of small targets. Several share one scale, as the loss weights them."""
    if not estimates or not _is_new(head, views):
        return False
    centres_O, scales_O, *_, noises_O = np.array(estimates).T
    scale = math.sqrt(np.mean(scales_O**2))
    if not scales_O.all() or noises_O.max() >= MOST_NOISE or scale >= SMALLEST_TARGET:
        return False
    weight_OI = views[head.weight]
    if len(views) == 2:  # round 1 has measured a linear model without its weight
        residual = float(np.linalg.norm(weight_OI))
    if weight_OI.any() and residual < _LEAST_MISFIT * scale:
        return False
    weight_OI *= scale
    views[head.bias][:] = centres_O
    return True


def _is_new(layer: Layer, views: dict[str, Floats]) -> bool:
    """Return whether a layer has PyTorch's initial values, or the constant bias of another initialisation."""
    bias_O = views[layer.bias]
    if not bias_O.any() or (len(bias_O) > 1 and not np.ptp(bias_O)):
        return True
    return looks_untrained(np.append(views[layer.weight], bias_O), layer.width)
