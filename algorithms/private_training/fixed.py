"""DP-SGD with the settings that the plan states."""

from __future__ import annotations

from dataclasses import dataclass, replace

from ...errors import ConfigError
from ...plan import ExamplePrivacy, LocalTraining
from ...privacy.accounting.calibration import find_noise_multiplier
from ...privacy.events import PoissonSampledGaussian
from .interface import DpSgdParameters, PrivateTraining, planned_steps


@dataclass(frozen=True)
class FixedDpSgd(PrivateTraining):
    """All rounds that train have the same cost."""

    privacy: ExamplePrivacy

    def calibrate(self, num_units: int, round: int, *, noise_multiplier: float | None = None) -> DpSgdParameters:
        columns = self.plan_columns(max(1, num_units))
        privacy = self.privacy
        if noise_multiplier is not None:
            privacy = privacy.model_copy(update={"noise_multiplier": noise_multiplier})
        terms = calibrate_dp_sgd(privacy, self.training, num_units, self.num_training_rounds, *columns.values())
        if round not in columns:
            return terms
        return replace(terms, trains=False, histograms=columns[round])


def calibrate_dp_sgd(
    privacy: ExamplePrivacy, training: LocalTraining, num_examples: int, rounds: int, *others: PoissonSampledGaussian
) -> DpSgdParameters:
    """Compute the DP-SGD parameters of one of ``rounds`` equal rounds. The result is deterministic.

    A dataset smaller than the plan's batch size is used whole in every step. A target ε also covers ``others``.

    Raises:
        ConfigError: the dataset is empty, or the target ε is unreachable.
    """
    if num_examples < 1:
        raise ConfigError("DP-SGD cannot run: the training set has no examples")
    batch_size, steps = min(training.batch_size, num_examples), planned_steps(training, num_examples)
    noise_multiplier = privacy.noise_multiplier or find_noise_multiplier(
        privacy.target_epsilon or 0.0, privacy.delta, batch_size / num_examples, steps * rounds, others
    )
    return DpSgdParameters(privacy, num_examples, batch_size, steps, noise_multiplier)
