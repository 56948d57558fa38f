"""Benchmark the accuracy of DP-SGD with shared noise against local noise and against pooled data.

    python benchmarks/shared_noise.py --seeds 6 --page docs/results/privacy.md

A linear model classifies scikit-learn's digits, which are split among sites of unequal size. Shared noise runs the
sites' own clipping, encoding and noise and the server's decoding. It leaves out the masks, which cancel exactly.

The sites' sizes form a geometric series in which the largest is ten times the smallest. Every run takes 30 full-batch
steps, one per round, with clip norm 1 and learning rate 4. These values were fixed in advance, and all methods share
them. Shared noise has the default of one colluder among five sites and two among ten, and nobody drops out.
"""

from __future__ import annotations

import platform
import statistics
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

import foedus
import numpy as np
import torch
from foedus.client_sdk.losses import ClassificationLoss
from foedus.client_sdk.task import Task, TrainingJob
from foedus.client_sdk.tasks.torch_task import TorchTask
from foedus.client_sdk.training.algorithm.shared_noise import compute_clipped_sum
from foedus.models.modelfile import Model
from foedus.plan import AggregatorPlan, Evaluation, ExamplePrivacy, LocalTraining, Plan
from foedus.planning.resolver import resolve
from foedus.privacy.secagg.crypto.keys import generate_secret
from foedus.privacy.secagg.parameters.shared_noise import decode_gradient_mean, encode_clipped_sum
from sklearn.datasets import load_digits
from support.charts import Series, draw_lines
from support.report import make_parser, make_row, print_json, table
from torch import nn
from torch.utils.data import TensorDataset

EPSILONS = (1.0, 2.0, 8.0)
NUM_TRAINING, STEPS, LEARNING_RATE = 1400, 30, 4.0
SIZE_RATIO = 10  # of the largest site to the smallest
METHODS = {
    "Pooled data": ("local", 1),
    "5 sites, shared noise": ("shared", 5),
    "10 sites, shared noise": ("shared", 10),
    "5 sites, local noise": ("local", 5),
    "10 sites, local noise": ("local", 10),
}


@dataclass(frozen=True, slots=True)
class Digits:
    """A random split of the digits, with pixels scaled to [-1/2, 1/2] by fixed constants."""

    train: TensorDataset
    test: TensorDataset


def split_digits(seed: int) -> Digits:
    """Shuffle the digits and hold out all but ``NUM_TRAINING``."""
    pixels, labels = load_digits(return_X_y=True)
    data = TensorDataset(torch.tensor(pixels / 16 - 0.5, dtype=torch.float32), torch.tensor(labels))
    order = np.random.default_rng(seed).permutation(len(labels))
    return Digits(TensorDataset(*data[order[:NUM_TRAINING]]), TensorDataset(*data[order[NUM_TRAINING:]]))


def make_tasks(digits: Digits, num_sites: int) -> dict[str, Task]:
    """Divide the training set among sites whose sizes form a geometric series."""
    shares = np.geomspace(1, SIZE_RATIO, num_sites)
    ends = np.rint(np.cumsum(shares) / shares.sum() * NUM_TRAINING).astype(int)

    def make_task(rows: np.ndarray) -> Task:
        data = TensorDataset(*digits.train[rows])
        return TorchTask(
            name="digits", model=lambda: nn.Linear(64, 10), loss=ClassificationLoss(), train_data=lambda: data
        )

    return {f"site-{n}": make_task(rows) for n, rows in enumerate(np.split(np.arange(NUM_TRAINING), ends[:-1]))}


def train_with_shared_noise(plan: Plan, tasks: dict[str, Task]) -> Model:
    """Take the plan's steps in the session that a server would offer to these sites."""
    model = next(iter(tasks.values())).initial(plan.seed)
    session, privacy = resolve(plan, len(tasks), model.layout).require_round().session, plan.example_privacy
    assert session is not None
    assert privacy is not None
    job = TrainingJob(run="", round=1, site="", training=plan.training, seed=0, privacy=privacy, rounds=plan.rounds)
    for _ in range(plan.rounds):
        sums = (compute_clipped_sum(task, model, job) for task in tasks.values())
        total_W = np.sum([encode_clipped_sum(session, one, generate_secret()) for one in sums], axis=0)
        mean = decode_gradient_mean(total_W.view(np.int64), len(tasks), model.layout.num_trainable)
        trained_D = model.trainable_D - plan.training.learning_rate * privacy.clip_norm * mean.mean_D
        model = replace(model, trainable_D=trained_D.astype(np.float32))
    return model


def measure(method: str, epsilon: float, seed: int) -> float:
    """Return the test accuracy of one run."""
    (noise, num_sites), digits = METHODS[method], split_digits(seed)
    tasks = make_tasks(digits, num_sites)
    plan = Plan(
        name="digits",
        task="digits",
        rounds=STEPS,
        seed=seed,
        protection="masks" if noise == "shared" else "none",
        aggregator=AggregatorPlan(name="mean"),
        training=LocalTraining(steps=1, batch_size=NUM_TRAINING, learning_rate=LEARNING_RATE),
        privacy=ExamplePrivacy(target_epsilon=epsilon, noise="shared" if noise == "shared" else "local"),
        evaluation=Evaluation(every=0),
    )
    model = train_with_shared_noise(plan, tasks) if plan.shares_noise else foedus.simulate(tasks, plan).model
    (pixels, labels), arrays = (part.numpy() for part in digits.test.tensors), model.arrays()
    return float(np.mean((pixels @ arrays["weight"].T + arrays["bias"]).argmax(1) == labels))


def deviation(values: list[float]) -> float:
    """Return the sample standard deviation, or 0 for a single run."""
    return statistics.stdev(values) if len(values) > 1 else 0.0


def draw_chart(page: Path, summary: Series) -> None:
    """Draw each method's accuracy against ε."""
    draw_lines(page.with_name("shared-noise.svg"), {"Test accuracy (%)": summary}, "ε")


def main() -> None:
    """Run every method at every ε, and print the table."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--seeds", type=int, default=6, help="runs per cell, each with its own split")
    options = parser.parse_args()
    torch.set_num_threads(1)
    scores = {
        cell: [100 * measure(*cell, seed) for seed in range(options.seeds)] for cell in product(METHODS, EPSILONS)
    }
    summary = {
        method: {
            f"{epsilon:g}": (statistics.mean(scores[method, epsilon]), deviation(scores[method, epsilon]))
            for epsilon in EPSILONS
        }
        for method in METHODS
    }
    if options.page:
        draw_chart(options.page, summary)
    if options.json:
        rows = [make_row(method, epsilon=epsilon, accuracies=values) for (method, epsilon), values in scores.items()]
        print_json("shared_noise", {"seeds": options.seeds}, {"python": platform.python_version()}, rows)
        return
    cells = [[method, *("{:.1f} ± {:.1f}".format(*pair) for pair in row.values())] for method, row in summary.items()]
    print(table(["", *(f"ε = {epsilon:g}" for epsilon in EPSILONS)], cells))


if __name__ == "__main__":
    main()
