"""The learning rate schedule of a plan's ``[training]`` table, which sites and the server share."""

from __future__ import annotations

import math

from ..plan import LocalTraining


def learning_rate(training: LocalTraining, step: int, num_steps: int) -> float:
    """Return the learning rate of ``step``, counted from 0, in a schedule of ``num_steps``.

    A linear warm-up is followed by a constant rate, linear decay or cosine decay (Loshchilov and Hutter 2017, eq. 5).
    """
    if step < training.warmup_steps:
        return training.learning_rate * (step + 1) / training.warmup_steps
    t = (step - training.warmup_steps) / max(1, num_steps - training.warmup_steps)
    shape = {"constant": 1.0, "linear": 1.0 - t, "cosine": (1.0 + math.cos(math.pi * t)) / 2}
    return training.learning_rate * shape[training.schedule]
