"""Benchmark time and traffic to a target accuracy for each coordinator, with sites of varying speed.

    python benchmarks/coordinators.py [--sites 10 100 1000] [--target 0.8] [--only FedBuff ring] [--own] [--json]

Each site holds three of the ten classes of scikit-learn's digits and trains a logistic regression. Speeds are
lognormal, links are cable, DSL or mobile, and sites drop out of 10% of their assignments. Each global model aggregates
updates from 10% of the sites, and at least five. For gossip ("ring", "exponential", "random peers") the mean of the
local models is evaluated, as at the end of a run; ``--own`` uses the mean accuracy of the local models instead.

``virtual_seconds`` and ``num_bytes`` count until the target is reached, and ``accuracy_of_own`` is the local models'
accuracy at that point. ``seconds`` is the simulation's CPU time, and ``ratio_to_peer`` the speed-up over synchronous.

Synchronous rounds select 30% more sites than they need, and may finish with half, so that stragglers cost them less.
"""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass, replace
from statistics import mean
from typing import Any

import numpy as np
from foedus.client_sdk.tasks.array_task import ArrayTask
from foedus.models.modelfile import Model, ModelFile
from foedus.plan import Buffer, Cohort, Evaluation, Gossip, LocalTraining, Plan
from foedus.server.storage.records import Run
from foedus.simulations.datasets.images import load_images
from foedus.simulations.datasets.synthetic import softmax_task
from foedus.simulations.virtual.federation import VirtualFederation
from foedus.simulations.virtual.fleet import CABLE, DSL, MOBILE, Fleet, Line, Machine
from foedus.simulations.virtual.loop import run_virtually
from foedus.simulations.virtual.timed_run import count_bytes
from support.opt_outs import PLAIN_PLAN
from support.report import make_parser, make_row, print_json, publish, table
from support.timing import machine

# Scale bandwidth so that this 650-parameter model transfers as slowly as one with 2.5 million.
SCALE = 650 / 2.5e6
LINES = tuple(
    Line(SCALE * line.down_bytes_per_second, SCALE * line.up_bytes_per_second, line.latency_seconds)
    for line in (CABLE, DSL, MOBILE)
)
FLEET = Fleet(Machine(step_seconds=1.0, drop_out=0.1), spread=1.0, lines=LINES)
DIGITS, IMAGES = 3, 20  # classes and images per site
MAX_ROUNDS = 400
SYNCHRONOUS = "synchronous"

# Plan keys for each coordinator, given the number of updates per global model.
COORDINATORS: dict[str, Callable[[int], dict[str, Any]]] = {
    SYNCHRONOUS: lambda updates: {"cohort": Cohort(count=updates, over_selection=0.3, quorum=math.ceil(updates / 2))},
    "FedBuff": lambda updates: {"coordinator": "asynchronous", "buffer": Buffer(size=updates)},
    "SSP": lambda updates: {"coordinator": "asynchronous", "buffer": Buffer(size=updates, max_lead=3)},
    "ring": lambda _: {"coordinator": "gossip", "gossip": Gossip(topology="ring")},
    "exponential": lambda _: {"coordinator": "gossip", "gossip": Gossip(topology="exponential")},
    "random peers": lambda _: {"coordinator": "gossip", "gossip": Gossip(topology="random-peer", mixing="push-sum")},
}


@dataclass(frozen=True)
class TargetResult:
    """Virtual time, traffic, round number and mean local model accuracy when the target was reached."""

    seconds: float
    num_bytes: int
    round: int
    own: float


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--sites", type=int, nargs="+", default=[10, 100, 1000], help="number of sites")
    parser.add_argument("--target", type=float, default=0.8, help="target accuracy")
    parser.add_argument("--only", nargs="+", choices=COORDINATORS, default=list(COORDINATORS), help="coordinators")
    parser.add_argument("--own", action="store_true", help="evaluate the local models instead of their mean")
    parser.add_argument("--seed", type=int, default=0, help="random seed")
    options = parser.parse_args()
    if options.own and options.page:
        parser.error("the page's table scores the mean of the models: leave out --own or --page")
    rows = [row for sites in options.sites for row in compare(sites, options)]
    cells = {row["name"]: format_cell(row) for row in rows}
    lines = [[name, *(cells[f"{name}, {sites} sites"] for sites in options.sites)] for name in options.only]
    header = ["Coordinator", *(f"{sites:,} sites" for sites in options.sites)]
    publish(options, "coordinators", table(header, lines))
    if options.json:
        params = {name: getattr(options, name) for name in ("sites", "target", "own", "seed")}
        print_json("coordinators", params, machine(), rows)


def format_cell(row: dict[str, Any]) -> str:
    """Format the virtual time and the traffic until the target."""
    if row["virtual_seconds"] is None:
        return f"not in {MAX_ROUNDS} rounds"
    return f"{row['virtual_seconds']:,.0f} s, {row['num_bytes'] / 1e9:.1f} GB"


def compare(sites: int, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return a result row for each coordinator."""
    rows: dict[str, dict[str, Any]] = {}
    for name in options.only:
        started = time.process_time()
        reached = train_to_target(COORDINATORS[name](max(5, sites // 10)), sites, options)
        peer = rows.get(SYNCHRONOUS, {}).get("virtual_seconds") if name != SYNCHRONOUS else None
        rows[name] = make_row(
            f"{name}, {sites} sites",
            time.process_time() - started,
            peer=SYNCHRONOUS if peer else None,
            ratio_to_peer=peer / reached.seconds if peer and reached else None,
            virtual_seconds=reached and reached.seconds,
            num_bytes=reached and reached.num_bytes,
            rounds=reached and reached.round,
            accuracy_of_own=reached and reached.own,
        )
    return list(rows.values())


def train_to_target(coordinator: dict[str, Any], sites: int, options: argparse.Namespace) -> TargetResult | None:
    """Train until the test accuracy reaches the target. Return None if it never does."""
    tasks, evaluator = make_tasks(sites, options.seed)
    plan = Plan(
        name="coordinators",
        task="digits",
        rounds=MAX_ROUNDS,
        seed=options.seed,
        training=LocalTraining(epochs=1, batch_size=10, learning_rate=0.1),
        evaluation=Evaluation(every=0),  # otherwise every site would download every model
        **PLAIN_PLAN | coordinator,
    )

    def accuracy(model: Model) -> float:
        return evaluator.evaluate(model).metrics["accuracy"]

    async def train() -> TargetResult | None:
        async with VirtualFederation(tasks, FLEET, seed=options.seed) as federation:
            assert federation.server is not None
            fed = federation.server.fed
            run = federation.submit(plan)
            async with aclosing(fed.feed.watch()) as events:
                async for event in events:
                    if event.name == ("round_committed" if plan.gossip is None else "round_evaluated"):
                        models = read_models(federation, run)
                        own = mean(map(accuracy, models))
                        if (own if options.own else accuracy(average_models(models))) >= options.target:
                            traffic = round(count_bytes(federation.stints) / SCALE)
                            return TargetResult(event.unix_seconds - run.created, traffic, event.round, own)
                    elif event.name in ("run_finished", "run_failed", "run_paused"):
                        return None
        return None

    return run_virtually(train())


def read_models(federation: VirtualFederation, run: Run) -> list[Model]:
    """Return the sites' local models in gossip, or else the latest global model."""
    assert federation.server is not None
    fed = federation.server.fed
    _, sha256 = fed.rounds.last_model(run.id) or (0, run.initial_sha256)
    return list(federation.own_models(run.id).values()) or [ModelFile.open(fed.blobs.path(sha256)).read()]


def average_models(models: list[Model]) -> Model:
    """Return the unweighted mean of the models."""
    return replace(models[0], trainable_D=np.mean([model.trainable_D for model in models], axis=0, dtype=np.float32))


def make_tasks(sites: int, seed: int) -> tuple[dict[str, ArrayTask], ArrayTask]:
    """Create a non-IID task per site, and a task that evaluates on the test set."""
    data = load_images("digits")
    x_NW, test_NW = (np.column_stack([part.pixels_NP, np.ones(len(part.labels_N))]) for part in (data.train, data.test))
    rng = np.random.default_rng(seed)
    tasks = {}
    for number in range(sites):
        candidates = np.flatnonzero(np.isin(data.train.labels_N, rng.choice(10, DIGITS, replace=False)))
        indices = rng.choice(candidates, IMAGES, replace=False)
        tasks[f"site-{number:04}"] = softmax_task("digits", x_NW[indices], data.train.labels_N[indices], 0)
    return tasks, softmax_task("digits", test_NW, data.test.labels_N, len(test_NW))


if __name__ == "__main__":
    main()
