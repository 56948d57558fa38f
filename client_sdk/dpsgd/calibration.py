"""Calibration of DP-SGD steps, sample rate and noise multiplier to a site's dataset size."""

from __future__ import annotations

from ...errors import ConfigError, TaskFailed
from ...plan import ExamplePrivacy, LocalTraining
from ...privacy.accounting.calibration import find_noise_multiplier
from ..task import DpSgdParameters, TrainingJob
from ..training.schedule import planned_steps


def calibrate_dp_sgd(
    privacy: ExamplePrivacy, training: LocalTraining, num_examples: int, rounds: int
) -> DpSgdParameters:
    """Compute the DP-SGD parameters of one of ``rounds`` equal rounds. The result is deterministic.

    A dataset smaller than the plan's batch size is used whole in every step.

    Raises:
        ConfigError: the dataset is empty, or the target ε is unreachable.
    """
    if num_examples < 1:
        raise ConfigError("DP-SGD cannot run: the training set has no examples")
    batch_size, steps = min(training.batch_size, num_examples), planned_steps(training, num_examples)
    noise_multiplier = privacy.noise_multiplier or find_noise_multiplier(
        privacy.target_epsilon or 0.0, privacy.delta, batch_size / num_examples, steps * rounds
    )
    return DpSgdParameters(privacy, num_examples, batch_size, steps, noise_multiplier)


def require_charged(parameters: DpSgdParameters, job: TrainingJob, num_read: int) -> None:
    """Raise TaskFailed unless training on ``num_read`` examples is what the ledger was charged for.

    The data is read again after the charge. The noise follows from the sampling rate and the steps.
    """
    if num_read != parameters.num_examples or not _is_charged(parameters, job):
        raise TaskFailed(
            "the size of the training set changed while the job was starting, so its privacy charge does not apply",
            hint="the next attempt uses the new data; if this recurs, make train_data return the same set in a round",
        )


def _is_charged(parameters: DpSgdParameters, job: TrainingJob) -> bool:
    if job.charged_rate is None:  # no ledger is involved
        return True
    event = parameters.events[0]
    if event.sampling_probability != job.charged_rate:
        return False
    return job.charged_steps in (None, event.steps)


def resolve_privacy(parameters: DpSgdParameters) -> ExamplePrivacy:
    """Replace the target ε with the calibrated noise multiplier, so that the search is not repeated."""
    return parameters.privacy.model_copy(
        update={"noise_multiplier": parameters.noise_multiplier, "target_epsilon": None}
    )
