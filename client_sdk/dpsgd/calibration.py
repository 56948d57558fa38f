"""The check that calibrated DP-SGD parameters match the ledger's charge."""

from __future__ import annotations

from ...errors import TaskFailed
from ...plan import ExamplePrivacy
from ..task import DpSgdParameters, TrainingJob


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
