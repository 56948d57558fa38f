"""Settings that remove the bias of clipping from predicted risks and means.

Clipping shortens the gradients of the records whose outcome was a surprise. That makes a classifier overconfident, and
lowers a rare risk or a skewed cost, however many records there are. With *proportional clipping*, a record's clip norm
is proportional to its error, so its weight no longer depends on its outcome. That leaves less signal above the noise.
A run therefore learns with ordinary clipping, and ends with proportional clipping.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from ...models.structure import FEW_OUTPUTS, Structure
from .recipe import CLIP_FACTOR, LONGEST_STEP, GroupSettings
from .statistics import Scales

STEP_GAIN = 1.5  # makes up for a part of the signal that proportional clipping loses
MANY_OUTPUTS_ERROR = 0.7  # the error of many outputs varies less between records, and needs less room
COVERED_ERROR = 1.3  # a log loss's error is at most 1, and some records have larger inputs than the typical one
MAX_SEPARATE_OUTPUTS = 4
LEAST_SOFTMAX_ERROR = 0.6  # a new classifier's error is near 1, and that of a mean over many outputs is smaller
NOISY_MEASUREMENT = 5e-3  # that of five sites with 900 records each, at ε = 8 under a robust rule
WIDE_HEAD = 128  # from this many inputs on, the noise in the weights does more harm than the bias of clipping
USUAL_TAIL = 3.0  # the largest errors of a target that is not skewed, in typical errors
SKEWED_TAIL, LONGEST_TAIL = 5.0, 24.0
STEP_PER_INPUT = 1 / 6
# A body's gradient grows with the square of the targets, and reaches 1e10 for costs in dollars. The squares of much
# larger norms than this overflow in float32, and such examples count as zero.
MAX_GROUP_CLIP_NORM = 1e18


def clips_proportionally(structure: Structure, scales: Scales, num_later_measurements: int, noise: float) -> bool:
    """Return whether the rounds after a measurement with this much noise use proportional clipping."""
    if structure.num_outputs > MAX_SEPARATE_OUTPUTS and noise > NOISY_MEASUREMENT:
        return False  # the run ends before it is overconfident, and an attacker would gain from the weaker signal
    if structure.is_small_network or _is_small_logistic_model(structure, scales):
        return num_later_measurements <= 1  # these take longer to lose the bias
    if structure.num_outputs > MAX_SEPARATE_OUTPUTS and scales.norms["error"] < LEAST_SOFTMAX_ERROR:
        return False  # one surprise among many separate outcomes hardly changes a record's norm
    return num_later_measurements == 0


def _is_small_logistic_model(structure: Structure, scales: Scales) -> bool:
    if structure.body or structure.head is None or scales.loss_scale is None:
        return False
    return scales.loss_scale.is_classifier and structure.num_outputs <= FEW_OUTPUTS and structure.head.width < WIDE_HEAD


def bound_step(structure: Structure, tail: float) -> float:
    """Return the longest stable step.

    Clipping damps the oscillation of a long step, but not if the clip norms cover skewed errors. The fewer inputs a
    linear model has, the larger is the share of their variance in one direction, and thus the curvature.
    """
    if structure.body or structure.head is None or tail <= SKEWED_TAIL:
        return LONGEST_STEP
    return min(LONGEST_STEP, STEP_PER_INPUT * structure.head.width)


def cover_errors(groups: Mapping[str, GroupSettings], error: float) -> dict[str, GroupSettings]:
    """Return the settings with clip norms that cover the largest error of a log loss, given the typical initial one.

    A head without a bias needs them, because proportional clipping reads the error from the bias's gradient.
    """
    widening = COVERED_ERROR / (CLIP_FACTOR * error)
    return {name: GroupSettings(widening * one.clip_norm, STEP_GAIN * one.step) for name, one in groups.items()}


def debias(
    structure: Structure, groups: Mapping[str, GroupSettings], tail: float, *, is_proportional: bool
) -> dict[str, GroupSettings]:
    """Return the settings with clip norms that cover skewed errors, and with steps that suit the clipping.

    Args:
        tail: The ratio of the largest errors to the typical one.
    """
    widening = 1.0
    if tail > SKEWED_TAIL:
        widening = min(tail, LONGEST_TAIL) / USUAL_TAIL
    main = "body" if "body" in groups else "head"
    clip_factors = dict.fromkeys(groups, widening)
    step_factors = dict.fromkeys(groups, 1.0)
    if is_proportional:
        step_factors[main] = STEP_GAIN
    if is_proportional and structure.num_outputs > FEW_OUTPUTS:
        step_factors["head"] = STEP_GAIN
        clip_factors["bias"] *= MANY_OUTPUTS_ERROR
    if not structure.body:  # the learning rates stay the same, or the run would end far from the mean
        step_factors = {group: factor * widening for group, factor in step_factors.items()}
    else:
        step_factors[main] *= math.sqrt(widening)
    return {
        group: GroupSettings(clip_factors[group] * settings.clip_norm, step_factors[group] * settings.step)
        for group, settings in groups.items()
    }
