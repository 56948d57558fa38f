"""The units of clip norms and steps, which follow the loss through a run.

Clip norms are multiples of the *error*, the norm of a record's gradient with respect to the head's output. Steps are
multiples of the *reach*, the loss divided by the error: a change of the output by that much would remove the loss.

The first measurement can be far from the later ones, as for targets in months or dollars. But the units must not
follow the typical record all the way down. In a classifier its error vanishes, and a rare class would be clipped away.
"""

from __future__ import annotations

from dataclasses import dataclass

HEADROOM = 2.0  # the units stay this far above the typical record
UNIT = 1.0  # the order of a fitted likelihood's error and reach; neither unit falls below it
# An exponential term has a short reach and a large error, which falls faster than measurements can follow.
STEEP_REACH, STEEP_ERROR = 0.4, 4.0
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
