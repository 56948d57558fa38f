"""Benchmark the CPU time of DP-SGD's rehearsal, and of the synthetic example that ends each round.

    python benchmarks/rehearsal.py

A round has 5 steps with an expected batch of 64, on one thread. Times are medians of 3 runs, after a warm-up.
"""

from __future__ import annotations

import logging
import statistics
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from unittest import mock

import torch
from foedus import TorchTask, TrainingJob
from foedus.client_sdk.dpsgd.step import DpSgd
from foedus.client_sdk.losses import ClassificationLoss
from foedus.plan import ExamplePrivacy, LocalTraining
from torch import nn
from torch.utils.data import TensorDataset

JOB = TrainingJob(
    run="",
    round=1,
    site="a",
    seed=0,
    training=LocalTraining(steps=5, batch_size=64),
    privacy=ExamplePrivacy(noise_multiplier=1.0),
)


def build_mlp() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(3072, 256), nn.ReLU(), nn.Linear(256, 10))


def build_cnn() -> nn.Module:
    layers = nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3, 2), nn.ReLU(), nn.AdaptiveAvgPool2d(1)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64, 10))


def time_call(seconds: list[float], function: Callable[..., object], *arguments: object) -> object:
    began = time.process_time()
    result = function(*arguments)
    seconds.append(time.process_time() - began)
    return result


def measure(build: Callable[[], nn.Module]) -> list[float]:
    """Return the seconds of a rehearsal, a round, and the round's synthetic example."""
    data = TensorDataset(torch.randn(256, 3, 32, 32), torch.randint(10, (256,)))
    task = TorchTask(name="t", model=build, loss=ClassificationLoss(), train_data=lambda: data)
    rehearsals: list[float] = []
    rounds: list[float] = []
    examples: list[float] = []
    timed = partial(time_call, examples, DpSgd.try_example)
    with mock.patch.object(DpSgd, "try_example", autospec=True, side_effect=timed):
        for run in range(4):
            job = replace(JOB, run=str(run))
            time_call(rehearsals, task.private_terms, job)
            time_call(rounds, task.train_privately, task.initial(0), job)
    return [statistics.median(seconds[1:]) for seconds in (rehearsals, rounds, examples)]


def main() -> None:
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    for name, build in {"MLP": build_mlp, "CNN": build_cnn}.items():
        rehearsal, whole, example = (1000 * seconds for seconds in measure(build))
        print(f"{name}: rehearsal {rehearsal:.0f} ms, round {whole:.0f} ms, of which the example {example:.1f} ms")


if __name__ == "__main__":
    main()
