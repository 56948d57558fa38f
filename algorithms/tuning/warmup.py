"""The first training rounds, in which the head's bias learns the mean outcome.

Until it has, all records have errors of one sign. The other tensors would then learn the mean too, from whatever their
inputs have in common, and a short or noisy run never removes that.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...models.structure import Structure
from .recipe import GroupSettings
from .statistics import Scales

ROUNDS_PER_WARMUP_ROUND = 15
MAX_BIAS_ROUNDS = 2  # each must end with a measurement, which also shows how far the errors have fallen
NEWTON_STEP = 3.2  # in reaches; it removes all of a log loss's mean error, and most of a squared error's
MAX_BIAS_GAIN = 16.0  # under much noise, the later steps could not correct a longer one
# Not zero, because a robust rule compares the sites' steps in all tensors, and sites recover those from their weights.
HELD_STEP = 1e-3


def count_warmup_rounds(rounds: int) -> int:
    """Return the number of training rounds without momentum at the server, which would overshoot the mean."""
    return (rounds - 1) // ROUNDS_PER_WARMUP_ROUND


def fits_bias_next(round: int, rounds: int, structure: Structure) -> bool:
    """Return whether the next round trains only the bias. A body overshoots if its own first round has momentum."""
    return round <= min(1 if structure.body else MAX_BIAS_ROUNDS, count_warmup_rounds(rounds))


def favour_bias(groups: Mapping[str, GroupSettings], scales: Scales, momentum: float) -> dict[str, GroupSettings]:
    """Return the settings with which the bias takes long steps, and the other groups nearly none."""
    held = {group: GroupSettings(one.clip_norm, HELD_STEP * one.step) for group, one in groups.items()}
    longest = NEWTON_STEP * (1 - momentum) * scales.norms["loss"] / scales.norms["error"] / scales.share
    return held | {"bias": GroupSettings(groups["bias"].clip_norm, min(longest, MAX_BIAS_GAIN * groups["bias"].step))}
