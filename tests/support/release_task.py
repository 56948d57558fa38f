"""A toy task and its records. One step moves the model halfway to a target that depends on the site."""

from pathlib import Path

import foedus
import numpy as np


def task_for(*, index):
    def train(arrays, job):
        with Path(__file__).with_name("trained-rounds").open("a") as file:
            file.write(f"{job.round}\n")
        target_D = np.float32([index, index**2 / 10, -5]) / 10
        if job.training.steps > 1:  # gradient descent on a quadratic whose curvature depends on the site
            w_D = arrays["w"]
            for step in range(job.training.steps):
                gradients = job.correct_gradients({"w": w_D}, {"w": (index + 1) * (w_D - target_D)})
                w_D = w_D - job.training.learning_rate * gradients["w"]
                job.report(step + 1)
            return {"w": w_D}, 10 * (index + 1), {"loss": 1.0}
        return {"w": (arrays["w"] + target_D) / 2}, 10 * (index + 1), {"loss": 1.0}

    return foedus.ArrayTask(
        name="toy",
        initial=lambda seed: {"w": np.full(3, seed / 10, np.float32)},
        train=train,
        evaluate=lambda arrays: (10, {"loss": float(arrays["w"][0])}),
    )


def records_for(*, index):
    return {"age": list(range(10 * index, 10 * index + 10))}
