"""What a plan's DP-SGD comes to at a site: steps, sampling rate and noise, and the events to be charged for."""

from __future__ import annotations

from ...errors import ConfigError
from ...plan import ExamplePrivacy, LocalTraining
from ...privacy.accounting.calibration import find_noise_multiplier
from ..task import DpSgdParameters
from ..training.schedule import planned_steps


def calibrate_dp_sgd(
    privacy: ExamplePrivacy, training: LocalTraining, num_examples: int, rounds: int
) -> DpSgdParameters:
    """What one of ``rounds`` equal rounds comes to with so many examples; the same whenever it is asked.

    A site with fewer examples than the plan's batch takes all of them in every step.

    Raises:
        ConfigError: there are no examples, or no noise meets the target.
    """
    if num_examples < 1:
        raise ConfigError("there are no examples to train on by DP-SGD")
    batch_size, steps = min(training.batch_size, num_examples), planned_steps(training, num_examples)
    noise_multiplier = privacy.noise_multiplier or find_noise_multiplier(
        privacy.target_epsilon or 0.0, privacy.delta, batch_size / num_examples, steps * rounds
    )
    return DpSgdParameters(privacy, num_examples, batch_size, steps, noise_multiplier)


def resolve_privacy(terms: DpSgdParameters) -> ExamplePrivacy:
    """The plan's privacy with the noise that it came to, from which the same terms follow without a search."""
    return terms.privacy.model_copy(update={"noise_multiplier": terms.noise_multiplier, "target_epsilon": None})
