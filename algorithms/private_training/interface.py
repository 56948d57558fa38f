"""The interface through which sites, the server and the planner query a method of private training."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import ClassVar

from ...errors import ConfigError
from ...models.layout import Layout
from ...plan import ExamplePrivacy, LocalTraining
from ...privacy.accounting.calibration import find_noise_multiplier
from ...privacy.accounting.pld import gaussian_shift
from ...privacy.events import Event, PoissonSampledGaussian, self_compose
from ...privacy.guarantee import Coverage
from ..scaling.budget import MOST_AUTOMATIC_SHARE, USUAL_COLUMNS, plan_histograms
from ..scaling.measuring_round import measures_columns


@dataclass(frozen=True, slots=True)
class DpSgdParameters:
    """DP-SGD parameters of one round at one site.

    Attributes:
        privacy: The plan's DP-SGD settings.
        num_examples: Number of privacy units in the dataset, which is treated as public.
        batch_size: Expected batch size, by which the noisy gradient sum is divided.
        steps: Maximum number of steps.
        noise_multiplier: Standard deviation of the noise, divided by the clip norm.
        unit: The privacy unit, which is sampled and clipped, and which ``num_examples`` and ``batch_size`` count.
        measurement: With ``privacy.tune = "auto"``, the release of statistics in this round, if any.
        trains: False in a round that only measures. The other fields then describe the later rounds.
        momentum: The momentum that automatic settings add to plain SGD.
        relative_size: The rounded size, in units of that from which automatic settings lengthen the run.
        observed_structure: For automatic settings, the encoded structure that the rehearsal has found in the model.
        histograms: The release of the columns' histograms in this round, if any.
    """

    privacy: ExamplePrivacy
    num_examples: int
    batch_size: int
    steps: int
    noise_multiplier: float
    unit: Coverage = "example"
    measurement: PoissonSampledGaussian | None = None
    trains: bool = True
    momentum: float = 0.0
    relative_size: float = 1.0
    observed_structure: str = field(default="", compare=False)
    histograms: PoissonSampledGaussian | None = None

    @property
    def sampling_probability(self) -> float:
        """Poisson sampling rate; ``sample_rate`` in Opacus."""
        return self.batch_size / self.num_examples

    @property
    def events(self) -> tuple[PoissonSampledGaussian, ...]:
        """Privacy events to charge to the ledger before the round starts."""
        steps = PoissonSampledGaussian(
            noise_multiplier=self.noise_multiplier, sampling_probability=self.sampling_probability, steps=self.steps
        )
        events = (steps if self.trains else None, self.measurement, self.histograms)
        return tuple(event for event in events if event is not None)


@dataclass(frozen=True)
class PrivateTraining:
    """The schedule and the privacy cost of a run's training. This base class describes a run without DP-SGD.

    All methods are pure, so the server and the sites get the same answers. Rounds are numbered from 1.

    Attributes:
        rounds: The number of rounds over which a target ε is spread. An extended run has more.
        algorithm_name: The algorithm that carries statistics of the gradients to the server, and its settings back.
        implied_training: The method's own defaults for ``[training]``.
    """

    privacy: ExamplePrivacy | None
    training: LocalTraining
    rounds: int

    algorithm_name: ClassVar[str | None] = None
    implied_training: ClassVar[Mapping[str, str]] = {}

    @property
    def measuring_rounds(self) -> list[int]:
        """The rounds in which sites release statistics, from which the server chooses the settings."""
        return []

    def measures(self, round: int) -> bool:
        return round in self.measuring_rounds or measures_columns(self.training, round)

    @property
    def first_training_round(self) -> int:
        """The rounds before it only measure the gradients or the columns."""
        return 2 if self.measures(1) else 1

    def trains(self, round: int) -> bool:
        return round >= self.first_training_round

    def group_rounds(self, first: int, last: int) -> list[range]:
        """Split the rounds from ``first`` to ``last`` into ranges whose rounds have the same parameters."""
        starts = {first, last + 1, *self.measuring_rounds, *(number + 1 for number in self.measuring_rounds)}
        starts.add(self.first_training_round)
        return [range(start, end) for start, end in pairwise(sorted(starts)) if first <= start <= last]

    def count_training_rounds(self, last_round: int) -> int:
        """Return the number of rounds that train, up to and including ``last_round``."""
        return last_round - self.first_training_round + 1

    @property
    def num_training_rounds(self) -> int:
        """The number of rounds that train before any extension, but at least 1."""
        return max(1, self.count_training_rounds(self.rounds))

    @property
    def replaces_optimizer(self) -> bool:
        """Whether sites train with SGD even if their task has its own optimizer."""
        return False

    @property
    def max_path_factor(self) -> float:
        """An upper bound on the factor by which a site lengthens the distance of the plan's steps."""
        return 1.0

    @property
    def upload_noise(self) -> float | None:
        """The deviation of the noise in each uploaded value at the peak learning rate, if all sites have the same."""
        return None

    def count_statistics(self, layout: Layout) -> int:
        """Return the number of statistics that a site uploads with its update."""
        return 0

    def estimate_noise(self, site_sizes: Sequence[int]) -> float:
        """Return the deviation of the noise in each value of the run's mean gradient, in clip norms.

        Each site is weighted by the inverse of its own deviation. No accountant runs, so the result is approximate.
        """
        by_size = {size: self.calibrate(size, self.rounds, noise_multiplier=1.0) for size in set(site_sizes)}
        weights = {size: self._invert_noise(terms) for size, terms in by_size.items()}
        is_shared = self.privacy is not None and self.privacy.noise == "shared"
        return (1 if is_shared else math.sqrt(len(site_sizes))) / sum(weights[size] for size in site_sizes)

    def _invert_noise(self, terms: DpSgdParameters) -> float:
        privacy = self.privacy or terms.privacy  # the latter may hold the placeholder for the noise
        steps = terms.steps * self.num_training_rounds
        if privacy.noise_multiplier is not None:
            return terms.batch_size * math.sqrt(steps) / privacy.noise_multiplier
        shift = gaussian_shift(privacy.target_epsilon or 0.0, privacy.delta)
        if terms.batch_size == terms.num_examples:
            return terms.num_examples * shift
        # The central limit theorem for Poisson sampling, μ² = q² T (exp(1/σ²) − 1), gives the noise multiplier.
        return terms.batch_size * math.sqrt(steps * math.log1p((shift / terms.sampling_probability) ** 2 / steps))

    def calibrate(self, num_units: int, round: int, *, noise_multiplier: float | None = None) -> DpSgdParameters:
        """Return a round's parameters for a dataset size. Their ``events`` are the round's privacy cost.

        Two rounds have the same parameters if they agree in ``measures`` and ``trains``.

        Args:
            noise_multiplier: Replaces the slow search for the noise of the steps, so the result may miss the target ε.
                It is for estimates that read only the steps and the sampling rates.

        Raises:
            ConfigError: The run has no DP-SGD, the dataset is empty, or the target ε is unreachable.
        """
        raise ConfigError("DP-SGD needs privacy settings, but the run has none")

    @property
    def whole_noise(self) -> float:
        """The noise multiplier of one release that would cost the run's whole ε."""
        if self.privacy is None or self.privacy.target_epsilon is None:
            raise ConfigError("measurements take their share from privacy.target_epsilon, but the run has none")
        return find_noise_multiplier(self.privacy.target_epsilon, self.privacy.delta, 1.0, 1)

    def plan_columns(self, num_units: int) -> dict[int, PoissonSampledGaussian]:
        """Return the release of the columns' histograms, if the run has one, by round."""
        if self.training.measured_columns:
            return {1: plan_histograms(num_units, self.training.measured_columns, self.whole_noise)}
        if self.privacy is not None and self.privacy.tunes("scales"):
            return {1: plan_histograms(num_units, USUAL_COLUMNS, self.whole_noise, MOST_AUTOMATIC_SHARE)}
        return {}

    def forecast_events(self, latest: tuple[Event, ...]) -> list[Event]:
        """Return events that cost as much as all rounds together, given those of the latest round."""
        if self.privacy is not None and self.measures(1):
            return [PoissonSampledGaussian(noise_multiplier=self.whole_noise, sampling_probability=1.0, steps=1)]
        return [self_compose(event, self.num_training_rounds) for event in latest]

    def describe(self) -> str:
        """Return one sentence for a site's administrator."""
        if self.measures(1):
            return "Round 1 only measures the columns. The others train with the plan's settings."
        return "Every round trains with the plan's settings."


def planned_steps(training: LocalTraining, num_examples: int) -> int:
    """Return the number of optimizer steps in a round; 0 for an empty dataset."""
    if not num_examples:
        return 0
    if training.steps is not None:
        return training.steps
    return (training.epochs or 0) * math.ceil(num_examples / training.batch_size)
