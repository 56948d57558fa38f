"""The units of clip norms and steps, which follow the loss through a run.

Clip norms are multiples of the *error*, the norm of a record's gradient with respect to the head's output. Steps are
multiples of the *reach*, the loss divided by the error: a change of the output by that much would remove the loss.

The first measurement can be far from the later ones, as for targets in months or dollars. But the units must not
follow the typical record all the way down. In a classifier its error vanishes, and a rare class would be clipped away.

Shape suffix: O outputs of the head.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

HEADROOM = 2.0  # the units stay this far above the typical record
UNIT = 1.0  # the order of a fitted likelihood's error and reach; neither unit falls below it
# An exponential term has a short reach and a large error, which falls faster than measurements can follow.
STEEP_REACH, STEEP_ERROR = 0.4, 4.0
LONGEST_EXPONENT_REACH = 2.0  # that of a log scale or a log rate is about 1; an unrelated output's is far longer
MAX_OFFSET = 12.0
LONGEST_CLASSIFIER_REACH = 5.0  # that of a new classifier of 150 classes
SAME_REACH = 3.0  # a classifier's reach stays within this factor


@dataclass(frozen=True, slots=True)
class LossScale:
    """The typical error and reach in the first measurement, and in the latest.

    Attributes:
        was_uniform: Whether all records had about the same error at first, as in a new classifier.
        has_outliers: Whether the first values are those of a minority with far larger errors.
    """

    first_error: float
    first_reach: float
    error: float
    reach: float
    was_uniform: bool = False
    has_outliers: bool = False

    @property
    def was_steep(self) -> bool:
        """Whether an exponential term dominated the first errors."""
        return self.first_reach < STEEP_REACH and self.first_error > STEEP_ERROR

    @property
    def is_classifier(self) -> bool:
        """Whether the records behave as under a log loss, which may be scaled or have scaled logits."""
        return self.was_uniform and 1 / SAME_REACH < self.reach / self.first_reach < SAME_REACH


def propose_offset(
    loss: float | npt.NDArray[np.float64], gradient_O: npt.NDArray[np.float64]
) -> npt.NDArray[np.float64]:
    """Return the change of one output that removes the exponential term of a record's loss, or zeros if it has none.

    This is Newton's step towards log(loss) = 0. Of the outputs in the exponent, it moves the one with the smallest
    gradient. Gradient descent would move the other, such as a Weibull model's shape, and thereby flatten the loss.
    Both arguments may have a leading batch dimension.
    """
    loss_1 = np.expand_dims(loss, -1)
    with np.errstate(all="ignore"):
        error_1 = np.linalg.norm(gradient_O, axis=-1, keepdims=True)
        is_steep_1 = (loss_1 > 1) & (loss_1 < STEEP_REACH * error_1) & (error_1 > STEEP_ERROR)
        reaches_O = loss_1 / np.abs(gradient_O)
        reaches_O = np.where(is_steep_1 & (reaches_O < LONGEST_EXPONENT_REACH), reaches_O, 0.0)
        is_moved_O = np.arange(gradient_O.shape[-1]) == reaches_O.argmax(axis=-1, keepdims=True)
        offset_O = -np.sign(gradient_O) * np.minimum(reaches_O * np.log(loss_1), MAX_OFFSET)
    return np.where(is_moved_O & (reaches_O > 0), offset_O, 0.0)


def choose_loss_units(scale: LossScale) -> tuple[float, float]:
    """Return the error and the loss for the recipe. Neither exceeds its first value, so noise cannot feed on itself."""
    first_loss = scale.first_error * scale.first_reach
    if scale.has_outliers:  # the later measurements have too much noise to show a minority
        return scale.first_error, first_loss
    reach = _choose_reach(scale)
    error = _choose_error(scale, reach)
    # With many classes, the reach falls although the misclassified records still need the first steps.
    reach = max(reach, min(scale.first_reach, LONGEST_CLASSIFIER_REACH) * error / scale.first_error)
    return error, min(error * reach, first_loss)


def _choose_reach(scale: LossScale) -> float:
    # A likelihood has a constant part, so its reach soon overstates the distance that is left.
    longest = max(scale.first_reach, min(HEADROOM * scale.reach, UNIT))
    return min(longest, max(HEADROOM * scale.reach, UNIT))


def _choose_error(scale: LossScale, reach: float) -> float:
    change = scale.reach / scale.first_reach
    error = max(HEADROOM * scale.error, UNIT)
    if change < 1 / HEADROOM:  # as for a squared error, whose stable learning rate stays the same
        error = max(error, scale.first_error * reach / scale.first_reach)
    if scale.is_classifier:
        error = scale.first_error
    elif scale.was_steep:
        error = UNIT
    return min(error, scale.first_error)
