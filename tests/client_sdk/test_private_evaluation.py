"""Per-example metrics and the split check of the built-in tasks, and private evaluation in simulations."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus import TorchTask, simulate
from foedus.client_sdk.sklearn_task import sklearn_task
from foedus.client_sdk.task import no_check
from foedus.simulations.virtual.fleet import AT_ONCE
from sklearn.linear_model import SGDRegressor
from torch.utils.data import Subset

DATA = torch.linspace(0, 1, 400).reshape(-1, 1)
TASK = TorchTask(
    name="toy",
    model=lambda: torch.nn.Linear(1, 1),
    loss=lambda model, batch: model(batch).square().mean(),
    metrics=lambda _, batches: {"value": torch.cat(list(batches)).mean()},
    train_data=lambda: DATA[:100],
    test_data=lambda: DATA[100:],
)


class Leaky(torch.nn.Linear):
    """Mixes the examples of a batch, remembers earlier ones, draws random numbers and fails on negative input."""

    seen = 0

    def forward(self, x):
        self.seen += x.sum()
        if x.min() < 0:
            raise ValueError("negative")
        return super().forward(x) + self.seen + torch.rand(1)


class Augmented(list):
    def __getitem__(self, index):
        return super().__getitem__(index) + torch.rand(1)


def test_added_examples_do_not_change_the_metrics_of_others():
    def evaluate(examples):
        task = replace(TASK, model=lambda: Leaky(1, 1), test_data=lambda: examples)
        return list(task.evaluate_examples(task.initial(0)))

    failed, large, *others = evaluate([torch.tensor([-1.0]), torch.tensor([1e6]), *DATA[:5]])
    assert (failed, large["value"]) == ({}, 1e6)
    assert others == evaluate(DATA[:5])


def test_overlap_is_found_by_content_and_by_index():
    def fingerprint(training, held_out):
        return replace(TASK, train_data=lambda: training, test_data=lambda: held_out).fingerprint_split(no_check)

    assert fingerprint(DATA[:100], DATA[100:]) == fingerprint(DATA[:50], DATA[100:].flip(0)) != ""
    assert fingerprint(DATA[:100], DATA[100:]) != fingerprint(DATA[:100], DATA[101:])
    assert fingerprint(DATA[:101].double(), DATA[100:]) == ""
    assert fingerprint([{"text": "a", "ids": [1, 2]}], [{"ids": torch.tensor([1, 2]), "text": "a"}]) == ""
    source = Augmented(DATA)
    assert fingerprint(source, Subset(source, [3])) == ""
    assert fingerprint(Subset(source, [1, 2]), Subset(source, [3])) != ""


def test_sklearn_rows_are_evaluated_separately():
    table = ([[1], [np.nan], [2]], [3, 1, 2])
    task = sklearn_task(
        name="toy", estimator=SGDRegressor(), num_features=1, data=lambda: table, test_data=lambda: table
    )
    assert list(task.evaluate_examples(task.initial(0))) == [{"loss": 9}, {}, {"loss": 4}]


@pytest.mark.parametrize(("protection", "fleet"), [("none", None), ("masks", None), ("none", AT_ONCE)])
def test_simulated_metrics_are_clipped_and_noisy(protection, fleet):
    privacy = {"bounds": {"value": [0, 0.6]}, "target_epsilon": 8}
    evaluation = {"metric": "value", "protection": protection, "privacy": privacy}
    first, second = simulate(TASK, sites=3, rounds=2, evaluation=evaluation, fleet=fleet).rounds
    assert first.metrics != second.metrics
    assert first.metrics == pytest.approx({"value": DATA[100:].clamp(max=0.6).mean().item()}, abs=0.015)
