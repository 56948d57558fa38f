"""Tasks for simulations of many sites: each moves the weights towards its own constant, in microseconds."""

from __future__ import annotations

from typing import Any

import numpy as np
from foedus import ArrayTask
from foedus.plan import Evaluation, LocalTraining, Plan
from plain_runs import plain_plan

SIZE = 50


def pull(towards: float) -> ArrayTask:
    """Each step moves all values by a tenth of what is left; evaluated is the mean squared distance."""

    def train(arrays: dict[str, Any], job: Any) -> tuple[dict[str, Any], int]:
        w = arrays["w"]
        for step in range(job.training.steps):
            w = w + np.float32(job.training.learning_rate) * (np.float32(towards) - w)
            job.report(step + 1)
        return {"w": w}, 10

    def evaluate(arrays: dict[str, Any]) -> tuple[int, dict[str, float]]:
        return 10, {"loss": float(((arrays["w"] - towards) ** 2).mean())}

    return ArrayTask(
        name="pull", initial=lambda _seed: {"w": np.zeros(SIZE, np.float32)}, train=train, evaluate=evaluate
    )


def pulls(num_sites: int) -> dict[str, ArrayTask]:
    """One towards each of 0, 1, 2 …"""
    return {f"site-{number:03}": pull(number) for number in range(num_sites)}


def pulling(rounds: int, *, steps: int = 2, evaluated: int = 1, **changed: Any) -> Plan:
    """A plan for such tasks."""
    training = LocalTraining(steps=steps, learning_rate=0.1)
    evaluation = Evaluation(every=evaluated)
    return plain_plan(name="pull", task="pull", rounds=rounds, training=training, evaluation=evaluation, **changed)
