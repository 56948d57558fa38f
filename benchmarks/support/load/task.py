"""A task that costs the sites almost nothing. Every round adds ``STEP`` to each value of the model."""

import numpy as np
from foedus import ArrayTask

STEP = 1e-3


def make_task(values: int) -> ArrayTask:
    """Return the task for a model of ``values`` float32 values."""
    return ArrayTask(
        name="echo",
        initial=lambda seed: {"w": np.full(values, seed, np.float32)},
        train=lambda arrays, _job: ({"w": arrays["w"] + np.float32(STEP)}, 10),
    )
