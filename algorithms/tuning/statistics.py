"""The statistics that sites estimate privately, and the scales of a task that follow from them.

Each record contributes one vector of norm at most 1. It holds the direction of each centred layer's input, and
histograms of a few norms. A layer's *error* is the gradient of its bias. With class weights, the lowest bin of the
first round's histogram of the loss also holds the record's share of the clip norm minus 1, which is otherwise zero.
With an observed head, that histogram is one of the loss divided by the error. See ``loss_scale``. In the
first round, its next lowest bins hold the negated offset that the record proposes for the head's bias.

Shape suffixes: I inputs of a layer, O outputs of the head, H bins, S all statistics, T typical histograms.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache

import numpy as np
import numpy.typing as npt

from ...models.structure import FEW_OUTPUTS, Layer, Structure
from .loss_scale import MAX_OFFSET, UNIT, LossScale, choose_loss_units, propose_offset

Floats = npt.NDArray[np.float64]

_OCTAVES_H = np.arange(-24.0, 25.0)  # the centres of a histogram's bins, as powers of two
_CANDIDATES = np.arange(-23.0, 23.0, 1 / 32)
_BIN_WIDTH = 0.8  # standard deviation of a record's bump in a histogram, in octaves
_FIRST_SPREAD, _LATER_SPREAD = 4.0, 1.0  # of the prior of a histogram's mode, in octaves
_LOSS_SPREAD = 2.0  # the same for the later errors and reaches, which change faster
_UNIFORM_HEIGHT = 0.85  # of a histogram whose records lie within about an octave
_OUTLIER_GAPS = np.arange(4.0, 24.0, 0.25)  # in octaves above the typical record
_OUTLIER_DEVIATIONS, _FEWEST_OUTLIERS = 4.0, 0.05  # their peak must exceed both
_TAIL_GAPS = np.arange(0.0, 8.0, 1 / 16)  # in octaves above the typical record
_TAIL_DEVIATIONS = 2.0  # a histogram's tail ends where it sinks into the noise
_TAIL_HEIGHT = 0.02  # or below this height
_FITTED_LOSS = 0.5  # a log loss counts as at least log 2
_SHIFT_SHARE = 0.5  # of a record's squared norm; the histograms share the rest
_CLIP_SHARE_WEIGHT = math.sqrt(0.5)  # of the share of the clip norm, within the histogram of the loss
_LEAST_SHARE = 0.01
_OFFSET_WEIGHT = 0.8 / MAX_OFFSET  # likewise of an offset; the largest one leaves 0.6 for the bump
_OFFSET_DEVIATIONS = 3.0  # a smaller mean offset may be noise
_SPREADS = (0.0, 1.0, 2.0, 4.0)  # standard deviations of the records' norms, in octaves
_LEAST_ODDS = 1e-3  # a signal is ruled out below this likelihood ratio to pure noise
_ROBUST_HEIGHT = 0.35  # the part of a histogram that is assumed to survive a Byzantine site
_VISIBLE = 4.5  # a peak or dip of this many standard deviations is not noise
_CENTRING_ERROR = 0.1  # relative error of a shift, apart from its noise

# The norms that are estimated, with the values expected before any measurement.
_EXPECTED = {
    "body": 4.0,  # of the body's centred gradient, divided by the head's error
    "first": 4.0,  # the same, divided by the first layer's error
    "head": 4.0,  # of the head's centred gradient, divided by its error: the norm of its input
    "error": 1.0,  # of the head's error
    "loss": 1.0,
}
_LOSS_UNITS = ("error", "loss")


@dataclass(frozen=True, slots=True, eq=False)
class Scales:
    """The estimates after a measurement: the mean inputs of the centred layers, and the typical norms by name.

    ``share`` is an upper estimate of the records' mean share of the clip norm, which only class weights bring below 1.
    With an observed head, ``loss_scale`` yields the error and the loss. Without one, or without its bias, the norms
    stay above ``least_body`` and ``least_head``. ``tail`` is the ratio of the largest errors of round 1 to the typical
    one. ``offset_O`` is the change of the head's bias that round 1 calls for, if any.
    """

    centres: Mapping[Layer, Floats]
    norms: Mapping[str, float]
    share: float = 1.0
    loss_scale: LossScale | None = None
    least_body: float = 0.0
    tail: float = 1.0
    least_head: float = 0.0
    offset_O: Floats | None = None


@dataclass(frozen=True, slots=True, eq=False)
class RecordGradient:
    """A summary of one record's gradient, taken with the current centres. Arrays may add a leading batch dimension.

    Attributes:
        loss: The record's loss.
        norms: The norm of each group's gradient.
        errors: The norm of each centred layer's error.
        inputs: Each such layer's centred input. A layer that is not used is missing from both.
        share: The record's share of the clip norm under class weights. Its loss and gradient are divided by this.
        scale: The factor by which they then exceed the unweighted ones.
        bias_O: The gradient of the head's bias, if it is known.
    """

    loss: float | Floats
    norms: Mapping[str, float | Floats]
    errors: Mapping[Layer, float | Floats]
    inputs: Mapping[Layer, Floats]
    share: float | Floats = 1.0
    scale: float | Floats = 1.0
    bias_O: Floats | None = None


def count_statistics(structure: Structure) -> int:
    """Return the length of a record's vector."""
    return sum(layer.width for layer in structure.layers) + len(list_norms(structure)) * len(_OCTAVES_H)


def list_norms(structure: Structure) -> list[str]:
    """Return the names of the norms that are estimated for a model."""
    has = {"body": structure.body, "first": structure.first, "head": structure.head, "error": structure.has_bias}
    return [name for name in _EXPECTED if has.get(name, True)]


def _follows_loss(structure: Structure) -> bool:
    return structure.is_observed and structure.has_bias


def _list_measured(structure: Structure, *, initial: bool) -> list[str]:
    """Return the names of the histograms that a round fills."""
    if initial or _follows_loss(structure):
        return list_norms(structure)
    return [name for name in list_norms(structure) if name not in _LOSS_UNITS]


def encode_record(structure: Structure, record: RecordGradient, *, initial: bool) -> Floats:
    """Return a record's statistics, whose norm is at most 1 whatever the record. ``initial`` marks the first round."""
    head, first = structure.head, structure.first
    loss, zero = np.abs(record.loss), np.zeros(np.shape(record.loss))
    error, body = record.norms.get("bias", zero + 1), record.norms.get("body", zero)
    if structure.infers_error:
        error = -record.scale * np.expm1(-loss / record.scale)
    shifts = {layer: np.zeros((*zero.shape, layer.width)) for layer in structure.layers}
    with np.errstate(all="ignore"):
        norms = {"body": np.divide(body, error), "head": np.divide(record.norms.get("head", zero), error)}
        if first is not None and first in record.errors:
            norms["first"] = np.divide(body, record.errors[first])
        for layer, input_I in record.inputs.items():
            shifts[layer] = input_I / np.expand_dims(norms["head" if layer == head else "first"], -1)
        ratio = error / record.scale / -np.expm1(-loss / record.scale)
    if "loss" in _list_measured(structure, initial=initial):
        # Under a log loss, records that the model already predicts well would understate the others' errors.
        is_log_loss = structure.has_bias & (ratio > 0.9) & (ratio < 1.45)
        norms["error"] = np.where(is_log_loss, np.maximum(error, 0.5 * record.scale), error)
        norms["loss"] = np.where(is_log_loss, np.maximum(loss, math.log(2) * record.scale), loss)
    if _follows_loss(structure):
        with np.errstate(all="ignore"):
            norms["loss"] = norms["loss"] / norms["error"]
    shift_weight, histogram_weight = _weigh_blocks(structure, initial=initial)
    blocks = [shift_weight * _clip(shifts[layer]) for layer in structure.layers]
    histograms = {name: _encode_norm(norms.get(name, zero)) for name in list_norms(structure)}
    if initial and record.bias_O is not None and 0 < structure.num_outputs <= FEW_OUTPUTS:
        with np.errstate(all="ignore"):
            offset_O = propose_offset(record.loss / record.scale, record.bias_O / np.expand_dims(record.scale, -1))
        histograms["loss"] = _add_offset(histograms["loss"], offset_O)
    if initial:
        histograms["loss"] = _add_share(histograms["loss"], zero + record.share)
    blocks += [histogram_weight * histogram_H for histogram_H in histograms.values()]
    return np.concatenate(blocks, axis=-1)


def estimate_scales(structure: Structure, before: Scales | None, mean_S: Floats, deviation: float) -> Scales:
    """Update the estimates from the mean of the records' statistics, whose noise has this standard deviation."""
    shift_weight, histogram_weight = _weigh_blocks(structure, initial=before is None)
    *shifts, rest = np.split(mean_S, np.cumsum([layer.width for layer in structure.layers], dtype=int))
    norms, share = dict(before.norms if before else _EXPECTED), before.share if before else 1.0
    histograms = dict(zip(list_norms(structure), rest.reshape(-1, len(_OCTAVES_H)) / histogram_weight, strict=True))
    noise = deviation / histogram_weight
    if before is None:
        share = _estimate_share(histograms["loss"], noise)
    for name, histogram_H in histograms.items():
        if before is None or name not in _LOSS_UNITS:
            spread = _LATER_SPREAD if before else _FIRST_SPREAD
            norms[name] = _find_mode(histogram_H, noise, norms[name], spread)
    centres = {}
    for layer, noisy_I in zip(structure.layers, shifts, strict=True):
        names = ("head",) if layer is structure.head else ("first", "body")
        shift_I = _shrink(noisy_I / shift_weight, deviation / shift_weight)
        centres[layer] = norms[names[0]] * shift_I + (before.centres[layer] if before else 0.0)
        # The norms were measured around the old centre. Predict them around the new one.
        length = float(np.linalg.norm(shift_I))
        uncertainty = length * (_CENTRING_ERROR**2 + 2 * deviation / shift_weight)
        for name in names:
            norms[name] *= math.sqrt(min(1.0, max(0.0, 1 - length**2) + uncertainty))
    if _follows_loss(structure):
        loss_scale = _estimate_loss_scale(before, norms, histograms["error"], histograms["loss"], noise)
        norms["error"], norms["loss"] = choose_loss_units(loss_scale)
        tail = before.tail if before else _estimate_tail(loss_scale, histograms["error"], noise)
        offset_O = None
        if before is None and loss_scale.was_steep and 0 < structure.num_outputs <= FEW_OUTPUTS:
            offset_O = _estimate_offset(histograms["loss"], noise, structure.num_outputs)
        return Scales(centres, norms, share, loss_scale, tail=tail, offset_O=offset_O)
    if structure.has_bias:
        return Scales(centres, norms, share)
    if structure.infers_error:
        return Scales(centres, norms | {"error": -math.expm1(-norms["loss"])}, share)
    least = {"body": before.least_body if before else 0.0, "head": before.least_head if before else 0.0}
    if before is None and structure.is_observed:
        # The gradients of a majority class vanish. A clip norm that followed them would let it outvote the rest.
        least |= {group: norms[group] * min(1.0, UNIT / norms["loss"]) for group in structure.groups}
    norms |= {group: max(norms[group], least[group]) for group in structure.groups}
    return Scales(centres, norms | {"error": 1.0}, share, least_body=least["body"], least_head=least["head"])


def _estimate_loss_scale(
    before: Scales | None, modes: Mapping[str, float], errors_H: Floats, reaches_H: Floats, deviation: float
) -> LossScale:
    if before is not None and before.loss_scale is not None:
        error = _find_mode(errors_H, deviation, before.loss_scale.error, _LOSS_SPREAD)
        reach = _find_mode(reaches_H, deviation, before.loss_scale.reach, _LOSS_SPREAD)
        return replace(before.loss_scale, error=error, reach=reach)
    error, reach = modes["error"], modes["loss"]
    was_uniform = bool(_measure_heights(errors_H, _CANDIDATES).max() > _UNIFORM_HEIGHT - 2 * deviation)
    # If most targets are zero, a new model already fits the typical record. Under a squared error, the others' errors
    # and reaches are larger by the same factor. Noise, or a Byzantine site, would have to raise both peaks.
    heights = np.minimum(
        _measure_heights(errors_H, math.log2(error) + _OUTLIER_GAPS),
        _measure_heights(reaches_H, math.log2(reach) + _OUTLIER_GAPS),
    )
    is_visible = bool(heights.max() > max(_OUTLIER_DEVIATIONS * deviation, _FEWEST_OUTLIERS))
    has_outliers = is_visible and error * reach < _FITTED_LOSS
    if has_outliers:
        factor = float(2 ** _OUTLIER_GAPS[heights.argmax()])
        error *= factor
        reach *= factor
    return LossScale(error, reach, error, reach, was_uniform, has_outliers)


def _estimate_tail(scale: LossScale, errors_H: Floats, deviation: float) -> float:
    """Return the ratio of the largest errors of round 1 to the typical one. Outliers beyond a gap do not count."""
    heights = _measure_heights(errors_H, math.log2(scale.first_error) + _TAIL_GAPS)
    lowest = max(_TAIL_HEIGHT, _TAIL_DEVIATIONS * deviation)
    gaps = _TAIL_GAPS[np.logical_and.accumulate(heights > lowest)]
    if scale.was_steep or not len(gaps):
        return 1.0
    # Even equal errors spread over several bins. The squares of that width and of the errors' own width add up.
    squared_blur = 4 * _BIN_WIDTH**2 * math.log(heights[0] / lowest)
    return math.exp2(math.sqrt(max(0.0, gaps[-1] ** 2 - squared_blur)))


def _measure_heights(histogram_H: Floats, octaves: Floats) -> Floats:
    """Return about the share of the records that lie within an octave of each position."""
    return _make_bumps(np.minimum(octaves, _OCTAVES_H[-1])) @ histogram_H


def lacks_signal(
    structure: Structure, mean_S: Floats, deviation: float, *, initial: bool, robust: bool = False
) -> bool:
    """Return whether the statistics look like pure noise, although working sites would have risen above that noise.

    Noise that merely hides the histograms rules nothing out, so small sites are not taken for broken ones. With
    ``robust``, the answer is no if a Byzantine site could have hidden the signal from a median.
    """
    names = list_norms(structure)
    by_name = zip(names, mean_S[-len(names) * len(_OCTAVES_H) :].reshape(len(names), -1), strict=True)
    _, weight = _weigh_blocks(structure, initial=initial)
    measured = _list_measured(structure, initial=initial)
    histograms = {name: one_H / weight for name, one_H in by_name if name in measured}
    # Most bins are empty. They show the real noise, which exceeds the stated one if sites are unequal or Byzantine.
    noise = max(deviation / weight, math.sqrt(np.mean(np.square([*histograms.values()]))), 1e-6)
    shapes_TH = _list_shapes() * (_ROBUST_HEIGHT if robust else 1.0)
    lengths_T, log_odds = np.linalg.norm(shapes_TH, axis=1) / noise, 0.0
    for name, histogram_H in histograms.items():
        scores_T = shapes_TH @ histogram_H / (lengths_T * noise**2)
        if np.abs(scores_T).max() > _VISIBLE:  # a dip is the work of a Byzantine site
            return False
        own = np.logaddexp.reduce(lengths_T * scores_T - lengths_T**2 / 2) - math.log(len(shapes_TH))
        if name in ("body", "first"):  # a head that starts at zero leaves them empty
            own = np.logaddexp(own, 0.0) - math.log(2)
        log_odds += own
    return log_odds < math.log(_LEAST_ODDS)


@cache
def _list_shapes() -> Floats:
    """Return the histograms of log-normally distributed norms, for a range of medians and spreads."""
    octaves = _CANDIDATES[::8]
    shapes = []
    for spread in _SPREADS:
        weights = np.exp(-0.5 * ((octaves[:, None] - octaves) / max(spread, 1e-3)) ** 2)
        shapes.append(weights / weights.sum(axis=1, keepdims=True) @ _make_bumps(octaves))
    return np.concatenate(shapes)


def _weigh_blocks(structure: Structure, *, initial: bool) -> tuple[float, float]:
    """Return the bound on the norm of each of a record's shifts, and that on each of its histograms."""
    share = _SHIFT_SHARE if structure.layers else 0.0
    num_histograms = len(_list_measured(structure, initial=initial))
    return math.sqrt(share / max(1, len(structure.layers))), math.sqrt((1 - share) / num_histograms)


def _clip(values_I: Floats) -> Floats:
    with np.errstate(over="ignore", invalid="ignore"):
        norm = np.linalg.norm(values_I, axis=-1, keepdims=True)
        return np.where(np.isfinite(norm), values_I / np.maximum(1.0, norm), 0.0)


def _encode_norm(norm: Floats) -> Floats:
    """Return a bump of norm 1 around a positive value, or zeros for any other."""
    is_valid = (norm > 0) & np.isfinite(norm)
    octaves = np.clip(np.log2(np.where(is_valid, norm, 1.0)), _OCTAVES_H[0], _OCTAVES_H[-1])
    return np.asarray(_make_bumps(octaves) * np.expand_dims(is_valid, -1))


def _add_share(histogram_H: Floats, share: Floats) -> Floats:
    """Put a negative value into the lowest bin, and shorten the bump so that the norm stays at most 1."""
    deficit = _CLIP_SHARE_WEIGHT * np.expand_dims(1 - np.clip(np.nan_to_num(share, nan=1.0), 0, 1), -1)
    return np.asarray(histogram_H * np.sqrt(1 - deficit**2) - deficit * (_OCTAVES_H[0] == _OCTAVES_H))


def _estimate_share(histogram_H: Floats, deviation: float) -> float:
    """Return the mean share of the clip norm plus two standard deviations, since too low a value lengthens steps."""
    deficit, error = -float(histogram_H[0]) / _CLIP_SHARE_WEIGHT, deviation / _CLIP_SHARE_WEIGHT
    if deficit <= max(4 * error, 0.1):  # a task without class weights
        return 1.0
    return min(1.0, max(1 - deficit, _LEAST_SHARE) + 2 * error)


def _add_offset(histogram_H: Floats, offset_O: Floats) -> Floats:
    """Put an offset into one bin per output and sign, and shorten the bump so that the norm stays at most 1.

    The values are negative, so that they cannot be taken for the histogram's mode.
    """
    values_H, parts = np.zeros_like(histogram_H), np.concatenate([offset_O, -offset_O], axis=-1)
    values_H[..., 1 : 1 + parts.shape[-1]] = _OFFSET_WEIGHT * np.maximum(parts, 0)
    return np.asarray(histogram_H * np.sqrt(1 - np.square(values_H).sum(axis=-1, keepdims=True)) - values_H)


def _estimate_offset(histogram_H: Floats, deviation: float, num_outputs: int) -> Floats | None:
    """Return the mean offset of the output and sign that have the largest one, or None if the noise hides it."""
    values = -histogram_H[1 : 1 + 2 * num_outputs]
    if values.max() <= _OFFSET_DEVIATIONS * deviation:
        return None
    is_negative, output = divmod(int(values.argmax()), num_outputs)
    length = min(float(values.max()) / _OFFSET_WEIGHT, MAX_OFFSET)
    return np.where(np.arange(num_outputs) == output, -length if is_negative else length, 0.0)


def _make_bumps(octaves: Floats) -> Floats:
    bumps = np.exp(-0.5 * ((np.expand_dims(octaves, -1) - _OCTAVES_H) / _BIN_WIDTH) ** 2)
    return np.asarray(bumps / np.linalg.norm(bumps, axis=-1, keepdims=True))


def _find_mode(histogram_H: Floats, deviation: float, expected: float, spread: float) -> float:
    """Return the posterior mean of a histogram's mode. If the noise hides the mode, that is about ``expected``."""
    likelihood = _make_bumps(_CANDIDATES) @ histogram_H / max(deviation, 1e-3) ** 2
    # The records spread over several bins, so the peak is lower than one bump.
    scores = 0.7 * likelihood - 0.5 * ((_CANDIDATES - math.log2(expected)) / spread) ** 2
    weights = np.exp(scores - scores.max())
    return float(2 ** (weights @ _CANDIDATES / weights.sum()))


def _shrink(noisy_I: Floats, deviation: float) -> Floats:
    """Return the James-Stein estimate, or zeros if the vector is not clearly longer than its noise."""
    squared, width = float(noisy_I @ noisy_I), len(noisy_I)
    if squared <= deviation**2 * (width + 3 * math.sqrt(2 * width)):
        return np.zeros(width)
    return _clip(noisy_I * (1 - width * deviation**2 / squared))
