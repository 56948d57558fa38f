"""Batch order, learning rate schedule and stopping condition of local training.

Batches depend only on the seed and step number, so a resumed job sees the same examples in the same order.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from ...algorithms.private_training.interface import planned_steps as planned_steps
from ...errors import ConfigError
from ...plan import UNLIMITED_STEPS
from ...planning.learning_rate import learning_rate as learning_rate
from ..task import TrainingJob

Indices = npt.NDArray[np.int64]

OVERRUN_SECONDS = 10.0


def epoch_order(seed: int, epoch: int, num_examples: int) -> Indices:
    """Return the shuffled example indices of an epoch, counted from 0."""
    return np.random.default_rng([seed, epoch]).permutation(num_examples)


def batches(seed: int, num_examples: int, batch_size: int, first: int, last: int) -> Iterator[tuple[int, Indices]]:
    """Yield (step, example indices) for ``first <= step < last``. An epoch's last batch may be smaller."""
    per_epoch = _steps_per_epoch(num_examples, batch_size)
    shuffled, order = -1, np.empty(0, np.int64)
    for step in range(first, last):
        epoch, position = divmod(step, per_epoch)
        if epoch != shuffled:
            shuffled, order = epoch, epoch_order(seed, epoch, num_examples)
        yield step, order[position * batch_size : (position + 1) * batch_size]


def locate_round(job: TrainingJob) -> tuple[int, int]:
    """Return the number of earlier rounds that trained, and of all. Rounds beyond the planned ones repeat the last."""
    skipped = 1 if job.training.measured_columns else 0
    rounds = max(1, job.rounds - skipped)
    return min(max(1, job.round - skipped), rounds) - 1, rounds


def scheduled_rate(job: TrainingJob, step: int, num_steps: int) -> float:
    """Return the learning rate of ``step`` in the job's round, for either ``schedule_span``.

    A schedule over the run treats all rounds as equally long.
    """
    if job.training.schedule_span == "round":
        return learning_rate(job.training, step, num_steps)
    earlier_rounds, rounds = locate_round(job)
    return learning_rate(job.training, earlier_rounds * num_steps + step, rounds * num_steps)


def list_rates(job: TrainingJob, num_taken: int, num_steps: int) -> tuple[float, ...]:
    """Return the learning rates of the first ``num_taken`` of a round's ``num_steps`` steps."""
    return tuple(scheduled_rate(job, step, num_steps) for step in range(num_taken))


def step_seed(seed: int, step: int) -> int:
    """Derive the 63-bit seed of one step."""
    text = f"foedus/step-seed/{seed}/{step}".encode()
    return int.from_bytes(hashlib.sha256(text).digest()[:8], "big") >> 1


def must_stop(job: TrainingJob, elapsed_seconds: float) -> bool:
    """Return whether the job was asked to stop or has reached its time limit."""
    limit = job.training.max_seconds
    return job.should_stop() or (limit is not None and elapsed_seconds >= limit)


def track_steps(job: TrainingJob) -> tuple[TrainingJob, Callable[[], int]]:
    """Return the job for a custom loop, and a getter for the last reported step count (1 if there was none).

    The job's ``should_stop`` also turns true when the time budget ends. If nothing else limits the steps, ``report``
    raises ConfigError in a loop that never asks and has overrun the budget.
    """
    reported, polled, started = 1, False, job.clock.monotonic()
    budget = job.training.max_seconds if job.training.steps == UNLIMITED_STEPS else None

    def should_stop() -> bool:
        nonlocal polled
        polled = True
        return must_stop(job, job.clock.monotonic() - started)

    def report(steps: int) -> None:
        nonlocal reported
        reported = steps
        job.report(steps)
        if budget is not None and not polled and job.clock.monotonic() - started > 2 * budget + OVERRUN_SECONDS:
            raise ConfigError(
                f"the task is still training long after training.max_seconds = {budget:g}",
                hint="leave the training loop once job.should_stop() returns True",
            )

    return replace(job, report=report, should_stop=should_stop), lambda: reported


def _steps_per_epoch(num_examples: int, batch_size: int) -> int:
    return -(-num_examples // batch_size)
