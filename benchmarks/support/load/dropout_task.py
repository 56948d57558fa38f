"""A task whose update identifies the site. If ``HOLD`` is in the environment, training never ends."""

import os
import threading
import zlib

import numpy as np
from foedus import ArrayTask

HOLD = "LOAD_HOLD_TRAINING"


def make_update(site: str, values: int) -> tuple[np.ndarray, int]:
    """Return a site's update and number of examples."""
    random = np.random.default_rng(zlib.crc32(site.encode()))
    return random.normal(0, 1e-2, values).astype(np.float32), int(random.integers(50, 5000))


def make_task(values: int) -> ArrayTask:
    """Return the task for a model of ``values`` float32 values."""

    def train(arrays, job):
        if HOLD in os.environ:
            threading.Event().wait()
        update_D, num_examples = make_update(job.site, values)
        return {"w": arrays["w"] + update_D}, num_examples

    return ArrayTask(name="echo", initial=lambda seed: {"w": np.full(values, seed, np.float32)}, train=train)
