"""A task with records whose label, token or probability would fail an assertion in a CUDA kernel."""

import math
from dataclasses import replace

import numpy as np
import torch
from foedus import Standardize, TorchTask, TrainingJob
from foedus.algorithms.scaling.measuring_round import HISTOGRAMS
from foedus.client_sdk.config.data_rules import DataRules, use_data_rules
from foedus.client_sdk.training.algorithm.shared_noise import compute_clipped_sum
from foedus.plan import ExamplePrivacy, LocalTraining
from observed_passes import hide_from_graph
from torch import nn
from torch.nn.functional import binary_cross_entropy, cross_entropy

COUNT, BAD, TOKENS, WIDTH = 12, (0, 7), 10, 320  # probes and trials read the first record
JOB = TrainingJob(
    run="r",
    round=1,
    site="s",
    seed=0,
    training=LocalTraining(steps=1, batch_size=COUNT),
    privacy=ExamplePrivacy(noise_multiplier=1.0, clip_norm=0.1, noise="shared"),
)


def compute_losses(model, batch):
    tokens, targets, labels = batch[:3]
    scores = model(tokens).mean(1)
    binary = binary_cross_entropy(scores[:, 0].sigmoid(), targets, reduction="none")
    return cross_entropy(scores, labels, reduction="none") + binary


def make_task(device, fault, path):
    def build():
        encoder = nn.Sequential(nn.Embedding(TOKENS, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh())
        return nn.Sequential(encoder.requires_grad_(path != "cached"), nn.Linear(WIDTH, 3))

    records = []
    for index in range(COUNT):
        own = fault if index in BAD else None
        tokens = torch.tensor([index % TOKENS, index // TOKENS, TOKENS if own == "token" else 1])
        target = torch.tensor(math.nan if own == "probability" else index / COUNT)
        records.append((tokens, target, 3 if own == "label" else index % 3, index // 2))
    return TorchTask(
        name="bad",
        model=build,
        loss=lambda model, batch: compute_losses(model, batch).mean(),
        example_losses=hide_from_graph(compute_losses) if path == "batched" else None,
        train_data=lambda: records,
        test_data=lambda: records,
        person=3 if path == "people" else None,
        device=device,
    )


def release_task(task):
    """Return the clipped sum of all records without noise, and the loss of each in private evaluation."""
    model = task.initial(0)
    sum_D = compute_clipped_sum(task, model, JOB).sum_D
    return sum_D, [metrics.get("loss", math.nan) for metrics in task.evaluate_examples(model)]


def release(device, fault, path):
    task = make_task(device, fault, path)
    with use_data_rules(DataRules(one_example_at_a_time=path == "required")):
        if path == "cached":
            release_task(task)
        return release_task(task)


def compare(found, expected):
    assert np.linalg.norm(expected[0]) > 0.1
    assert np.flatnonzero(np.isnan(expected[1])).tolist() == list(BAD)
    np.testing.assert_allclose(found[0], expected[0], atol=1e-5)
    np.testing.assert_allclose(found[1], expected[1], rtol=1e-4)


def measure_columns(device):
    """Return the histograms of a table with one label that is out of range."""
    records = [(torch.tensor([2000.0 + index]), index % 2 if index else 5) for index in range(COUNT)]
    task = TorchTask(
        name="bad",
        model=lambda: nn.Sequential(Standardize(1), nn.Linear(1, 2)),
        loss=lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
        train_data=lambda: records,
        device=device,
    )
    training = LocalTraining(steps=1, batch_size=COUNT, measured_columns=1)
    job = replace(JOB, rounds=2, training=training, privacy=ExamplePrivacy(target_epsilon=8.0))
    return task.train_privately(task.initial(0), job).extras[HISTOGRAMS]
