"""A site whose interconnect slows down and recovers. It shapes the loopback device of a new network namespace.

    unshare --map-root-user --net python cluster_congested_site.py HOME dp|shard|private

It trains rounds of two steps on two ranks, and repeats each round in one process. It prints one JSON line per round.
The ranks log to its standard error, which must be the file ``HOME/log``.
"""

import json
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.config.cluster import ClusterSettings, ObserveSettings, ParallelLayout
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.torch_task import TorchTask
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.plan import ExamplePrivacy, LocalTraining
from torch import nn
from torch.utils.data import TensorDataset

WIDTH = 256
TRAINING = LocalTraining(steps=2, batch_size=16, learning_rate=0.5)
MAX_ROUNDS = 25  # of one phase

# The ranks import this module too. The interval is longer than a round.
ObserveSettings.every_steps, ObserveSettings.max_overhead = 3, 1e9


def task(pause=0.0):
    """Return a regression task with 0.5 MB of weights. ``pause`` stands for the computation of a larger model."""

    def loss(model, batch):
        time.sleep(pause)
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    inputs = torch.randn(64, WIDTH, generator=torch.Generator().manual_seed(0))
    return TorchTask(
        name="congested",
        model=lambda: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)),
        loss=loss,
        train_data=lambda: TensorDataset(inputs, inputs.flip(1)),
    )


def main(home, kind):
    assert socket.if_nameindex() == [(1, "lo")], "this program needs a network namespace of its own"
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "9000"], check=True)
    is_private = kind == "private"
    layout = ParallelLayout(dp=2, shard=kind == "shard")
    entry = TaskEntry(entry=f"{__file__}:task", parameters={"pause": 0.0 if is_private else 0.3}, layout=layout)
    settings = ClusterSettings(compression="auto", micro_batch_size=4)
    cluster = load_tasks({"congested": entry}, home, settings)["congested"].task
    alone = task()
    model, number = alone.initial(1), 0

    def train_round(phase):
        nonlocal model, number
        number += 1
        job = TrainingJob(run="r", round=number, site="a", training=TRAINING, seed=number)
        if is_private:
            job = replace(job, privacy=ExamplePrivacy(noise_multiplier=1.0))
        result, expected = train_model(cluster, model, job), train_model(alone, model, job)
        update = expected.model.trainable_D - model.trainable_D
        error = np.linalg.norm(result.model.trainable_D - expected.model.trainable_D) / np.linalg.norm(update)
        counts = [(each.num_steps, each.num_examples) for each in (result, expected)]
        print(json.dumps({"phase": phase, "error": float(error), "counts": counts}), flush=True)
        model = result.model

    def train_until(phase, text):
        for _ in range(MAX_ROUNDS):
            train_round(phase)
            if text in (home / "log").read_text():
                return
        raise SystemExit(f"the ranks did not log {text!r}")

    subprocess.run(
        ["tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", "8mbit", "burst", "16k", "limit", "16m"], check=True
    )
    if is_private:
        train_until("congested", "training_slowed")
        for _ in range(4):
            train_round("congested")
        return
    train_until("congested", "interconnect_congested")
    train_round("compressed")
    subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)
    train_until("recovering", "interconnect_recovered")
    train_round("recovered")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
