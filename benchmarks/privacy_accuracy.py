"""What DP-SGD at the sites costs in accuracy: a table by ε, of a whole federated run each.

    python benchmarks/privacy_accuracy.py --data FOLDER --page docs/results/privacy.md

Four hospitals with the heart data, and ten sites that share Fashion-MNIST. Sites train by the client's own code, all in
one process; only the network between them is missing. The last column is plain federated averaging with settings of
its own. FOLDER holds the four idx files, as for ``robust_accuracy.py``. Without it the images are scikit-learn's small
digits, of which no site has enough for privacy.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import statistics
import sys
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
from torch import nn
from torch.utils.data import TensorDataset

sys.path.insert(0, str(Path(__file__).parent))
from _apart import pool
from _images import images_from
from _page import fill, table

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
    """One whole run; ``epsilon`` None is one without privacy."""

    subject: str
    epsilon: float | None
    seed: int


def trained_accuracy(run: Run, data: Path | None) -> tuple[float, float]:
    """Of the last model on all test examples, and the CPU seconds it took."""
    torch.set_num_threads(1)
    began = time.process_time()
    if run.subject == "heart":
        plan = heart_plan() if run.epsilon is None else at(run.epsilon, heart_plan("private_plan"))
        found = evaluate_model(train_federated(run.seed, plan), run.seed).accuracy
    else:
        plan = IMAGES_PLAN if run.epsilon is None else at(run.epsilon, PRIVATE_IMAGES_PLAN)
        found = images_accuracy(images_from(data), plan, run.seed)
    return found, time.process_time() - began


def at(epsilon: float, plan: Plan) -> Plan:
    """The plan with this target."""
    assert plan.example_privacy is not None
    return plan.model_copy(update={"privacy": plan.example_privacy.model_copy(update={"target_epsilon": epsilon})})


def images_accuracy(images: Images, plan: Plan, seed: int) -> float:
    """Ten sites with images alike train the network."""
    shares = iid(len(images.train.labels_N), NUM_SITES, np.random.default_rng(seed))
    tasks: dict[str, Task] = {f"site-{number}": task_for(images, share_N) for number, share_N in enumerate(shares)}
    first = tasks["site-0"]
    model = run_fedavg(tasks, first.initial(seed), plan, seed)
    return first.evaluate(model).metrics["accuracy"]


def task_for(images: Images, share_N: Indices) -> TorchTask:
    """What a site knows that has these of the images."""
    own = LabelledImages(images.train.pixels_NP[share_N], images.train.labels_N[share_N])

    def accuracy(model: nn.Module, batches: Any) -> dict[str, float]:
        right = [(model(pixels).argmax(1) == labels).float() for pixels, labels in batches]
        return {"accuracy": float(torch.cat(right).mean())}

    return TorchTask(
        name="images",
        model=lambda: nn.Sequential(nn.Linear(own.pixels_NP.shape[1], 64), nn.Tanh(), nn.Linear(64, CLASSES)),
        loss=ClassificationLoss(),
        train_data=lambda: dataset(own),
        test_data=lambda: dataset(images.test),
        metrics=accuracy,
    )


def dataset(images: LabelledImages) -> TensorDataset:
    """The images as (pixels, label) tensors."""
    return TensorDataset(torch.from_numpy(images.pixels_NP), torch.from_numpy(images.labels_N))


def measured(seeds: dict[str, int], data: Path | None, processes: int) -> Iterator[dict[str, Any]]:
    """A row for each subject and ε."""
    runs = [Run(subject, epsilon, seed) for subject in seeds for epsilon in EPSILONS for seed in range(seeds[subject])]
    seen: list[tuple[float, float]] = []
    with pool(processes) as several:
        for run, outcome in zip(runs, several.map(trained_accuracy, runs, [data] * len(runs)), strict=True):
            seen.append(outcome)
            if len(seen) == seeds[run.subject]:
                accuracies = [accuracy for accuracy, _ in seen]
                empty = dict.fromkeys(("limit_seconds", "ratio_to_limit", "peer", "ratio_to_peer", "peak_mb"))
                yield {
                    "name": f"{run.subject}, {heading(run.epsilon)}",
                    "seconds": sum(seconds for _, seconds in seen),
                    **empty,
                    "accuracy": statistics.mean(accuracies),
                    "accuracies": accuracies,
                }
                seen = []


def heading(epsilon: float | None) -> str:
    """Of a column."""
    return "no privacy" if epsilon is None else f"ε = {epsilon:g}"


def as_table(subjects: list[str], rows: list[dict[str, Any]]) -> str:
    """Markdown: mean accuracy in percent, and behind it the standard deviation over runs."""
    cells = {
        row["name"]: f"{100 * row['accuracy']:.1f} ± {100 * statistics.pstdev(row['accuracies']):.1f}" for row in rows
    }
    columns = [heading(epsilon) for epsilon in EPSILONS]
    return table(["", *columns], [[name, *(cells[f"{name}, {column}"] for column in columns)] for name in subjects])


def main() -> None:
    """Train every cell of the table and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, help="a folder with four idx files")
    parser.add_argument("--splits", type=int, default=2, help="of the hospitals' patients, each with a run of its own")
    parser.add_argument("--seeds", type=int, default=1, help="runs with images for each ε")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--page", type=Path, help="a Markdown file with marks for the table")
    parser.add_argument("--json", action="store_true", help="print the JSON object alone")
    asked = parser.parse_args()
    images = images_from(asked.data).name
    seeds = {"heart": asked.splits, images: asked.seeds}
    rows = []
    for row in measured(seeds, asked.data, asked.processes):
        rows.append(row)
        if not asked.json:
            print(f"{row['name']}: {100 * row['accuracy']:.1f} % in {row['seconds']:.0f} s", flush=True)
    if asked.page:
        fill(asked.page, "accuracy", as_table(list(seeds), rows))
    if asked.json:
        machine = {"cores": os.cpu_count(), "python": platform.python_version(), "torch": torch.__version__}
        params = {"data": images, "splits": asked.splits, "seeds": asked.seeds}
        print(json.dumps({"benchmark": "privacy_accuracy", "params": params, "machine": machine, "rows": rows}))


if __name__ == "__main__":
    main()
