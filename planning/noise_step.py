"""The quantisation step that DP-SGD's noise allows a committee. The server and every site derive it separately."""

from __future__ import annotations

import math
from collections.abc import Mapping

from ..algorithms.interface import Vector
from ..algorithms.private_training.selection import select_private_training
from ..algorithms.tuning.algorithm import NOISE
from ..plan import AggregatorPlan
from ..privacy.committee.limits import COORDINATE_RULES, count_tolerated
from ..privacy.committee.protocol.quantise import PUBLIC_BITS
from ..protos.messages import Assignment
from .learning_rate import learning_rate

# Rounding then adds an error of at most 1 / (8 √12) = 3.6% of the noise to an upload.
STEPS_PER_DEVIATION = 8
_MAX_NOISE_LEVEL = 1.0  # of the median site; the public range of the extras has room for a thousand times more
_POINTS = 256  # at which a round's part of the schedule is evaluated


def find_noise_step(assignment: Assignment) -> int | None:
    """Return the step as a power of two, or None if the noise in the uploads is not public."""
    deviation = find_upload_noise(assignment)
    if deviation is None:
        return None
    # Rounding first keeps machines whose logarithms differ in the last bit from disagreeing at a power of two.
    return math.floor(round(math.log2(deviation / STEPS_PER_DEVIATION), 6))


def averages_rounding(rule: AggregatorPlan, num_updates: int) -> bool:
    """Return whether a rule reduces rounding errors about as much as the noise. A median reduces only the noise."""
    if rule.name == "median":
        return False
    return rule.name not in COORDINATE_RULES or 4 * count_tolerated(rule, num_updates) <= num_updates


def find_upload_noise(assignment: Assignment) -> float | None:
    """Return a lower bound on the deviation of the noise that every site adds to each value of its upload."""
    method = select_private_training(assignment)
    training = assignment.training
    if method.upload_noise is None or assignment.staleness or assignment.compression is not None:
        return None
    if training.optimizer != "sgd" or training.warmup_steps or training.max_seconds:  # they depend on the site
        return None
    num_rounds = method.num_training_rounds
    first, total = 0, _POINTS
    if training.schedule_span == "run":
        earlier = min(max(1, method.count_training_rounds(assignment.work.round)), num_rounds) - 1
        first, total = earlier * _POINTS, num_rounds * _POINTS
    # Schedules do not rise, so the ends of the intervals bound the rates of a site with any number of steps.
    unit = training.model_copy(update={"learning_rate": 1.0})
    squares = sum(learning_rate(unit, first + 1 + point, total) ** 2 for point in range(_POINTS))
    return method.upload_noise * math.sqrt(squares / _POINTS) or None


def fits_public_ranges(assignment: Assignment, state: Mapping[str, Vector]) -> bool:
    """Return whether the longest update that clipping allows a site of median size fits the public ranges.

    Args:
        state: The algorithm's state, which is empty before the first measurement.
    """
    privacy, training = assignment.privacy, assignment.training
    if NOISE not in state or privacy is None or not training.steps:
        return False
    level = float(state[NOISE][0])
    if level > _MAX_NOISE_LEVEL:
        return False
    method = select_private_training(assignment)
    longest = method.max_path_factor * training.steps / (1 - training.momentum) / level
    # The learning rate scales the update and its noise alike.
    deviations = longest * math.sqrt(method.num_training_rounds)
    return deviations * 2 * STEPS_PER_DEVIATION <= 1 << PUBLIC_BITS - 1
