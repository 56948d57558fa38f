"""The check that calibrated DP-SGD parameters match the ledger's charge."""

from __future__ import annotations

from dataclasses import replace

from ...algorithms.tuning.algorithm import has_settings
from ...errors import TaskFailed
from ...plan import ExamplePrivacy
from ...privacy.events import PoissonSampledGaussian
from ..task import DpSgdParameters, TrainingJob


def require_charged(parameters: DpSgdParameters, job: TrainingJob, num_read: int) -> None:
    """Raise TaskFailed unless training on ``num_read`` examples is what the ledger was charged for.

    The data is read again after the charge. Every event must have the charged noise, sampling rate and steps.
    """
    hint = "the next attempt uses the new data; if this recurs, make train_data return the same set in a round"
    changed = "changed while the job was starting, so its privacy charge does not apply"
    if num_read != parameters.num_examples:
        raise TaskFailed(f"the size of the training set {changed}", hint=hint)
    if parameters.events != _list_charged(parameters, job):
        raise TaskFailed(f"the DP-SGD settings or the size of the training set {changed}", hint=hint)


def repeat_measurement(parameters: DpSgdParameters, job: TrainingJob) -> tuple[DpSgdParameters, TrainingJob]:
    """Make a round only measure if round 1 gave no settings. Its steps then release statistics instead of gradients."""
    if job.round == 1 or has_settings(job.broadcast) or parameters.measurement is None:
        return parameters, job
    if job.round > 2 and not job.broadcast:
        return parameters, job
    require_charged(parameters, job, parameters.num_examples)
    return replace(parameters, trains=False, measurement=parameters.events[0]), replace(job, charged_rate=None)


def _list_charged(parameters: DpSgdParameters, job: TrainingJob) -> tuple[PoissonSampledGaussian, ...]:
    """Return the events charged for one training. Values that the job does not state are taken from ``parameters``."""
    if job.charged_rate is None:  # no ledger is involved
        return parameters.events
    first, *others = job.charged_events or parameters.events
    steps = job.charged_steps  # fewer than the event's if the algorithm trains several times
    if steps is None:
        steps = parameters.events[0].steps
    return replace(first, sampling_probability=job.charged_rate, steps=steps), *others


def resolve_privacy(parameters: DpSgdParameters) -> ExamplePrivacy:
    """Replace the target ε with the calibrated noise multiplier, so that the search is not repeated."""
    return parameters.privacy.model_copy(
        update={"noise_multiplier": parameters.noise_multiplier, "target_epsilon": None}
    )
