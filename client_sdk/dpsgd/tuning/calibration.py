"""The division of a tuned run's ε between its measurements and its steps, and the choice of steps and batches."""

from __future__ import annotations

import math
from dataclasses import replace

from ....algorithms.tuning.algorithm import list_measured_rounds
from ....algorithms.tuning.length import Lengthening, choose_lengthening
from ....errors import ConfigError
from ....plan import ExamplePrivacy, LocalTraining
from ....privacy.accounting.calibration import find_noise_multiplier
from ....privacy.events import PoissonSampledGaussian
from ...task import DpSgdParameters
from ...training.schedule import planned_steps

FIRST_SHARE, LATER_SHARE = 0.06, 0.04  # of the run's Gaussian budget, for round 1 and for all later measurements
ENOUGH_NOISE = 2.0  # above this noise multiplier, a larger batch costs time and barely lowers the noise in the mean
LEAST_NOISE = 1.0  # below it, sampling amplifies privacy much less
MIN_BATCH_SIZE, MAX_BATCH_SIZE = 512, 4096
MEASURED_BATCHES = 8  # the most records that a measurement reads, in batches


def calibrate_tuned(
    privacy: ExamplePrivacy, training: LocalTraining, num_units: int, rounds: int, round: int
) -> DpSgdParameters:
    """Compute the parameters of one round, such that all rounds together meet the target ε.

    Every event follows from the number and the sampling rate of the steps, so ``require_charged`` covers all of them.

    Raises:
        ConfigError: the dataset is empty, or the target ε is unreachable.
    """
    if num_units < 1:
        raise ConfigError("DP-SGD cannot run: the training set has no examples")
    target, training_rounds = privacy.target_epsilon or 0.0, max(1, rounds - 1)
    whole = find_noise_multiplier(target, privacy.delta, 1.0, 1)  # of one release that costs the whole ε
    longer = _find_lengthening(privacy, training, num_units, whole)
    if training.steps:
        training = training.model_copy(update={"steps": longer.factor * training.steps})
    batch_size = min(training.batch_size, num_units)
    if privacy.tunes("batch_size"):
        noise = max(LEAST_NOISE, ENOUGH_NOISE / math.sqrt(longer.factor))  # more steps over the same number of epochs
        rate = min(1.0, noise / (whole * math.sqrt((training.steps or 1) * training_rounds)))
        wanted = math.ceil(rate * num_units) if training.steps else num_units
        batch_size = min(max(wanted, MIN_BATCH_SIZE), MAX_BATCH_SIZE, num_units)
    steps = planned_steps(training.model_copy(update={"batch_size": batch_size}), num_units)
    measured_rounds, measured_rate = list_measured_rounds(rounds), min(1.0, MEASURED_BATCHES * batch_size / num_units)
    measurements = {}
    for number in measured_rounds:
        share = FIRST_SHARE if number == 1 else LATER_SHARE / (len(measured_rounds) - 1)
        multiplier = max(measured_rate * whole / math.sqrt(share), 3 * whole)  # sampling amplifies only ample noise
        measurements[number] = PoissonSampledGaussian(
            noise_multiplier=multiplier, sampling_probability=measured_rate, steps=1
        )
    noise_multiplier = find_noise_multiplier(
        target, privacy.delta, batch_size / num_units, steps * training_rounds, tuple(measurements.values())
    )
    return DpSgdParameters(
        privacy,
        num_units,
        batch_size,
        steps,
        noise_multiplier,
        measurement=measurements.get(round),
        trains=round > 1,
        momentum=longer.momentum,
        relative_size=longer.relative_size,
    )


def _find_lengthening(privacy: ExamplePrivacy, training: LocalTraining, num_units: int, whole: float) -> Lengthening:
    """Return what the site adds to the plan's steps, as far as the plan leaves that open."""
    if not privacy.lengthens:
        return Lengthening()
    longer = choose_lengthening(num_units, whole)
    if training.momentum or training.keep_optimizer_state:
        return replace(longer, momentum=0.0)
    return longer
