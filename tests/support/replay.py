"""Measure one patient's ε along the path of a run, at a site that is small enough to train on full batches.

The site trains as usual while every sum that gets noise is recorded. The same job then runs on the table without the
patient, and is handed the recorded noisy sums, so both take the same path. The distances between the exact sums, in
standard deviations of their noise, add up in squares to one Gaussian mechanism, whose ε dp-accounting computes.
"""

import math
from dataclasses import replace
from unittest.mock import patch

import dp_accounting
import foedus
import numpy as np
import torch
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.simulations.task_wrapper import TaskWrapper

PLAN = {"rounds": "auto", "protection": "auto", "aggregator": "robust", "privacy": {"target_epsilon": 8.0}}
DELTA = 1e-5


def losses(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")


def make_task(model, train, test):
    return foedus.TorchTask(
        name="study",
        model=model,
        loss=lambda module, batch: losses(module, batch).mean(),
        example_losses=losses,
        train_data=train,
        test_data=test,
        equal_rows="patients",
    )


def record_round(task, received, job):
    """Train, and return the result with each release's exact sum, standard deviation and noisy sum."""
    add = GaussianNoise.add
    releases = []

    def record(self, sums, deviation, **labels):
        noisy = add(self, sums, deviation, **labels)
        releases.append((sums.clone(), deviation, noisy.clone()))
        return noisy

    with patch.object(GaussianNoise, "add", record):
        return task.train_privately(received, job), releases


def replay_round(task, received, job, result, releases):
    """Return the squared distance from the recorded sums. The upload must follow from the noisy sums alone."""
    pending = list(releases)
    squares = []

    def replay(self, sums, deviation, **labels):
        exact, recorded_deviation, noisy = pending.pop(0)
        assert deviation == recorded_deviation
        squares.append(float((sums - exact).square().sum()) / deviation**2)
        return noisy.clone()

    with patch.object(GaussianNoise, "add", replay):
        again = task.train_privately(received, job)
    assert not pending
    np.testing.assert_array_equal(again.model.trainable_D, result.model.trainable_D)
    np.testing.assert_equal(dict(again.extras), dict(result.extras))
    return sum(squares)


def measure(tasks, site, neighbours, **plan):
    """Return the run's history, and the ε between the site's task and each of ``neighbours``."""
    own = tasks[site]
    squares = [0.0] * len(neighbours)

    def train(received, job):
        for task in (own, *neighbours):
            assert all(event.sampling_probability == 1 for event in task.private_terms(job).events)
        jobs = [replace(job, state=job.state.fork()) for _ in neighbours]
        result, releases = record_round(own, received, job)
        for index, other in enumerate(neighbours):
            squares[index] += replay_round(other, received, jobs[index], result, releases)
        return result

    history = foedus.simulate(tasks | {site: TaskWrapper(own, train)}, **(PLAN | plan))
    return history, [float(dp_accounting.get_epsilon_gaussian(1 / math.sqrt(one), DELTA)) for one in squares]
