"""Benchmark the accuracy of federated DP-SGD for several values of ε.

    python benchmarks/privacy_accuracy.py --data FOLDER --page docs/results/privacy.md

The tasks are the heart data at four hospitals and Fashion-MNIST at ten sites, trained in-process with the site's own
training code. The last column is non-private FedAvg with its own hyperparameters. FOLDER holds the four IDX files.
Without it, scikit-learn's digits are used, which are too few for useful private training.
"""

from __future__ import annotations

import os
import platform
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from foedus.client_sdk.losses import ClassificationLoss
from foedus.client_sdk.task import Task
from foedus.client_sdk.tasks.torch_task import TorchTask
from foedus.examples.heart.baseline import evaluate_model, heart_plan, run_fedavg, train_federated
from foedus.plan import ExamplePrivacy, LocalTraining, Plan
from foedus.simulations.datasets.images import CLASSES, Images, LabelledImages
from foedus.simulations.partitions import iid
from foedus.simulations.partitions.partitioners import Indices
from support.images import load_dataset
from support.processes import make_pool
from support.report import make_parser, make_row, print_json, table, update_page
from torch import nn
from torch.utils.data import TensorDataset

EPSILONS = (1.0, 2.0, 4.0, 8.0, None)
NUM_SITES = 10
IMAGES_PLAN = Plan(
    name="images",
    task="images",
    rounds=20,
    training=LocalTraining(epochs=1, batch_size=64, learning_rate=0.1),
)
PRIVATE_IMAGES_PLAN = IMAGES_PLAN.model_copy(
    update={
        "training": LocalTraining(steps=10, batch_size=300, learning_rate=4.0),
        "privacy": ExamplePrivacy(clip_norm=1.0, target_epsilon=8.0, delta=1e-5),
    }
)


@dataclass(frozen=True, slots=True)
class Run:
    """Settings of one run. An ``epsilon`` of None disables privacy."""

    subject: str
    epsilon: float | None
    seed: int


def train_and_evaluate(run: Run, data: Path | None) -> tuple[float, float]:
    """Return the final test accuracy of a run and its CPU seconds."""
    torch.set_num_threads(1)
    started = time.process_time()
    if run.subject == "heart":
        plan = heart_plan() if run.epsilon is None else with_epsilon(run.epsilon, heart_plan("private_plan"))
        score = evaluate_model(train_federated(run.seed, plan), run.seed).accuracy
    else:
        plan = IMAGES_PLAN if run.epsilon is None else with_epsilon(run.epsilon, PRIVATE_IMAGES_PLAN)
        score = images_accuracy(load_dataset(data), plan, run.seed)
    return score, time.process_time() - started


def with_epsilon(epsilon: float, plan: Plan) -> Plan:
    """Return the plan with the given target ε."""
    assert plan.example_privacy is not None
    return plan.model_copy(update={"privacy": plan.example_privacy.model_copy(update={"target_epsilon": epsilon})})


def images_accuracy(images: Images, plan: Plan, seed: int) -> float:
    """Train on an IID split across ten sites and return the test accuracy."""
    shares = iid(len(images.train.labels_N), NUM_SITES, np.random.default_rng(seed))
    tasks: dict[str, Task] = {f"site-{number}": task_for(images, share_N) for number, share_N in enumerate(shares)}
    first = tasks["site-0"]
    model = run_fedavg(tasks, first.initial(seed), plan, seed)
    return first.evaluate(model).metrics["accuracy"]


def task_for(images: Images, share_N: Indices) -> TorchTask:
    """Create a site's task on the training images at the given indices."""
    own = LabelledImages(images.train.pixels_NP[share_N], images.train.labels_N[share_N])

    def accuracy(model: nn.Module, batches: Any) -> dict[str, float]:
        correct = [(model(pixels).argmax(1) == labels).float() for pixels, labels in batches]
        return {"accuracy": float(torch.cat(correct).mean())}

    return TorchTask(
        name="images",
        model=lambda: nn.Sequential(nn.Linear(own.pixels_NP.shape[1], 64), nn.Tanh(), nn.Linear(64, CLASSES)),
        loss=ClassificationLoss(),
        train_data=lambda: dataset(own),
        test_data=lambda: dataset(images.test),
        metrics=accuracy,
    )


def dataset(images: LabelledImages) -> TensorDataset:
    """Convert images to a dataset of (pixels, label) tensors."""
    return TensorDataset(torch.from_numpy(images.pixels_NP), torch.from_numpy(images.labels_N))


def measure(seeds: dict[str, int], data: Path | None, processes: int) -> Iterator[dict[str, Any]]:
    """Yield a result row for each dataset and ε."""
    runs = [Run(subject, epsilon, seed) for subject in seeds for epsilon in EPSILONS for seed in range(seeds[subject])]
    samples: list[tuple[float, float]] = []
    with make_pool(processes) as executor:
        for run, outcome in zip(runs, executor.map(train_and_evaluate, runs, [data] * len(runs)), strict=True):
            samples.append(outcome)
            if len(samples) == seeds[run.subject]:
                accuracies = [accuracy for accuracy, _ in samples]
                yield make_row(
                    f"{run.subject}, {heading(run.epsilon)}",
                    sum(seconds for _, seconds in samples),
                    accuracy=statistics.mean(accuracies),
                    accuracies=accuracies,
                )
                samples = []


def heading(epsilon: float | None) -> str:
    """Return the column heading for an ε."""
    return "no privacy" if epsilon is None else f"ε = {epsilon:g}"


def format_table(subjects: list[str], rows: list[dict[str, Any]]) -> str:
    """Format the mean and standard deviation of the accuracy, in percent, as Markdown."""
    cells = {
        row["name"]: f"{100 * row['accuracy']:.1f} ± {100 * statistics.pstdev(row['accuracies']):.1f}" for row in rows
    }
    columns = [heading(epsilon) for epsilon in EPSILONS]
    return table(["", *columns], [[name, *(cells[f"{name}, {column}"] for column in columns)] for name in subjects])


def main() -> None:
    """Train every cell of the table and print."""
    parser = make_parser(__doc__)
    parser.add_argument("--data", type=Path, help="a folder with four idx files")
    parser.add_argument("--splits", type=int, default=2, help="train/test splits of the heart data for each ε")
    parser.add_argument("--seeds", type=int, default=1, help="runs with images for each ε")
    parser.add_argument("--processes", type=int, default=os.cpu_count(), help="parallel worker processes")
    parser.add_argument("--page", type=Path, help="update the marked tables in this Markdown file")
    options = parser.parse_args()
    images = load_dataset(options.data).name
    seeds = {"heart": options.splits, images: options.seeds}
    rows = []
    for row in measure(seeds, options.data, options.processes):
        rows.append(row)
        if not options.json:
            print(f"{row['name']}: {100 * row['accuracy']:.1f} % in {row['seconds']:.0f} s", flush=True)
    if options.page:
        update_page(options.page, "accuracy", format_table(list(seeds), rows))
    if options.json:
        machine = {"cores": os.cpu_count(), "python": platform.python_version(), "torch": torch.__version__}
        params = {"data": images, "splits": options.splits, "seeds": options.seeds}
        print_json("privacy_accuracy", params, machine, rows)


if __name__ == "__main__":
    main()
