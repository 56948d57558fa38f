"""DP-SGD with ``privacy.tune = "auto"``, which divides a run's ε between its measurements and its steps."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from ...errors import ConfigError
from ...models.layout import Layout
from ...models.structure import find_structure
from ...plan import AlgorithmPlan, ExamplePrivacy
from ...privacy.accounting.calibration import find_noise_multiplier
from ...privacy.events import PoissonSampledGaussian
from ..tuning.algorithm import AutoTune, list_measured_rounds
from ..tuning.length import MAX_DOUBLINGS, Lengthening, allows_momentum, choose_lengthening
from ..tuning.statistics import count_statistics
from .interface import DpSgdParameters, PrivateTraining, planned_steps

FIRST_SHARE, LATER_SHARE = 0.06, 0.04  # of the run's Gaussian budget, for round 1 and for all later measurements
ENOUGH_NOISE = 2.0  # above this noise multiplier, a larger batch costs time and barely lowers the noise in the mean
LEAST_NOISE = 1.0  # below it, sampling amplifies privacy much less
MIN_BATCH_SIZE, MAX_BATCH_SIZE = 512, 4096
MEASURED_BATCHES = 8  # the most records that a measurement reads, in batches


@dataclass(frozen=True)
class AutomaticDpSgd(PrivateTraining):
    """Round 1 only measures, and a few later rounds measure again. ``algorithm`` affects no privacy event."""

    privacy: ExamplePrivacy
    algorithm: AlgorithmPlan | None = None

    algorithm_name = AutoTune.name
    implied_training = {"schedule": "linear", "schedule_span": "run"}

    @property
    def measuring_rounds(self) -> list[int]:
        return list_measured_rounds(self.rounds)

    @property
    def replaces_optimizer(self) -> bool:
        return self.privacy.tunes("learning_rate")

    @property
    def max_path_factor(self) -> float:
        return 2.0**MAX_DOUBLINGS if self.privacy.lengthens else 1.0

    @property
    def upload_noise(self) -> float | None:
        algorithm = self.algorithm
        if algorithm is None or algorithm.name != self.algorithm_name or algorithm.options.get("units") != "noise":
            return None
        return 1 / math.sqrt(self.num_training_rounds)  # in these units, all rounds together have the deviation 1

    def count_statistics(self, layout: Layout) -> int:
        return count_statistics(find_structure(layout))

    def choose_lengthening(self, num_units: int) -> Lengthening:
        """Return what a site adds to the plan's steps, as far as the plan leaves that open."""
        if not self.privacy.lengthens:
            return Lengthening()
        longer = choose_lengthening(num_units, self.whole_noise)
        if not allows_momentum(self.training):
            return replace(longer, momentum=0.0)
        return longer

    def calibrate(self, num_units: int, round: int, *, noise_multiplier: float | None = None) -> DpSgdParameters:
        if num_units < 1:
            raise ConfigError("DP-SGD cannot run: the training set has no examples")
        longer = self.choose_lengthening(num_units)
        batch_size = min(self._choose_batch_size(num_units, longer.factor), num_units)
        steps = planned_steps(self.training.model_copy(update={"batch_size": batch_size}), num_units)
        if self.training.steps:
            steps *= longer.factor
        measurements = self._plan_measurements(min(1.0, MEASURED_BATCHES * batch_size / num_units))
        columns = self.plan_columns(num_units)
        others = (*measurements.values(), *columns.values())
        target = self.privacy.target_epsilon or 0.0
        total_steps = steps * self.num_training_rounds
        noise_multiplier = noise_multiplier or find_noise_multiplier(
            target, self.privacy.delta, batch_size / num_units, total_steps, others
        )
        return DpSgdParameters(
            self.privacy,
            num_units,
            batch_size,
            steps,
            noise_multiplier,
            measurement=measurements.get(round),
            trains=self.trains(round),
            momentum=longer.momentum,
            relative_size=longer.relative_size,
            histograms=columns.get(round),
        )

    def describe(self) -> str:
        return "The settings are chosen automatically, from statistics that round 1 estimates without training."

    def _choose_batch_size(self, num_units: int, factor: int) -> int:
        if not self.privacy.tunes("batch_size"):
            return self.training.batch_size
        if not self.training.steps:
            return MAX_BATCH_SIZE
        noise = max(LEAST_NOISE, ENOUGH_NOISE / math.sqrt(factor))  # more steps over the same number of epochs
        rate = noise / (self.whole_noise * math.sqrt(factor * self.training.steps * self.num_training_rounds))
        return min(max(math.ceil(rate * num_units), MIN_BATCH_SIZE), MAX_BATCH_SIZE)

    def _plan_measurements(self, rate: float) -> dict[int, PoissonSampledGaussian]:
        whole = self.whole_noise
        events = {}
        for number in self.measuring_rounds:
            share = FIRST_SHARE if number == 1 else LATER_SHARE / (len(self.measuring_rounds) - 1)
            multiplier = max(rate * whole / math.sqrt(share), 3 * whole)  # sampling amplifies only ample noise
            events[number] = PoissonSampledGaussian(noise_multiplier=multiplier, sampling_probability=rate, steps=1)
        return events
