"""How long a model takes under each coordinator, and what it costs in bytes, where sites differ in speed.

    python benchmarks/coordinators.py [--sites 10 100 1000] [--target 0.8] [--only FedBuff ring] [--own] [--json]

Every site has images of three digits alone, of scikit-learn's, and trains a logistic model of all ten. Speeds are
lognormal, lines are cable, DSL or mobile, and a tenth of all work is lost with the site that did it. A model is made
of a tenth of the sites' updates, five at least; by gossip ("ring", "exponential", "random peers") every site has a
model of its own, and their mean is judged, with which a run would end; with ``--own`` the sites' own are, on average.
Server and sites run under a virtual clock: ``virtual_seconds`` and ``num_bytes`` are until the model is right about
that share of the test images, ``accuracy_of_own`` is how good the sites' own were by then, ``seconds`` the CPU time of
simulating. The peer of the others is the synchronous one: ``ratio_to_peer`` is its virtual time divided by theirs.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import time
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean
from typing import Any

import numpy as np
from foedus.client_sdk.tasks.array_task import ArrayTask
from foedus.modelfile import Model, ModelFile
from foedus.plan import Buffer, Cohort, Evaluation, Gossip, LocalTraining, Plan
from foedus.server.storage.records import Run
from foedus.simulations.datasets.images import load_images
from foedus.simulations.datasets.synthetic import softmax_task
from foedus.simulations.virtual.federation import VirtualFederation
from foedus.simulations.virtual.fleet import CABLE, DSL, MOBILE, Fleet, Line, Machine
from foedus.simulations.virtual.loop import run_virtually
from foedus.simulations.virtual.timed_run import count_bytes

sys.path.insert(0, str(Path(__file__).parent))
from _timing import machine

# Beside this model of 650 values each line is as slow as it would be beside one of 2.5 million.
SCALE = 650 / 2.5e6
LINES = tuple(
    Line(SCALE * line.down_bytes_per_second, SCALE * line.up_bytes_per_second, line.latency_seconds)
    for line in (CABLE, DSL, MOBILE)
)
FLEET = Fleet(Machine(step_seconds=1.0, drop_out=0.1), spread=1.0, lines=LINES)
DIGITS, IMAGES = 3, 20  # of each site
MOST_ROUNDS = 400
SYNCHRONOUS = "synchronous"

# What a plan says of its coordinator, where a model is made of so many updates.
COORDINATORS: dict[str, Callable[[int], dict[str, Any]]] = {
    SYNCHRONOUS: lambda updates: {"cohort": Cohort(count=updates, over_selection=0.3, quorum=math.ceil(updates / 2))},
    "FedBuff": lambda updates: {"coordinator": "asynchronous", "buffer": Buffer(size=updates)},
    "SSP": lambda updates: {"coordinator": "asynchronous", "buffer": Buffer(size=updates, max_lead=3)},
    "ring": lambda _: {"coordinator": "gossip", "gossip": Gossip(topology="ring")},
    "exponential": lambda _: {"coordinator": "gossip", "gossip": Gossip(topology="exponential")},
    "random peers": lambda _: {"coordinator": "gossip", "gossip": Gossip(topology="random-peer", mixing="push-sum")},
}


@dataclass(frozen=True)
class Reached:
    """When models were good enough, in virtual seconds; what lines had carried; the number of the round.

    ``own`` is the accuracy of what sites had by then, on average.
    """

    seconds: float
    num_bytes: int
    round: int
    own: float


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, nargs="+", default=[10, 100, 1000])
    parser.add_argument("--target", type=float, default=0.8)
    parser.add_argument("--only", nargs="+", choices=COORDINATORS, default=list(COORDINATORS))
    parser.add_argument("--own", action="store_true", help="judge the models that sites have, not their mean")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", action="store_true", help="print the JSON object alone")
    options = parser.parse_args()
    rows = [row for sites in options.sites for row in compared(sites, options)]
    if options.json:
        params = {name: getattr(options, name) for name in ("sites", "target", "own", "seed")}
        print(json.dumps({"benchmark": "coordinators", "params": params, "machine": machine(), "rows": rows}))
        return
    for row in rows:
        if row["virtual_seconds"] is None:
            print(f"{row['name']}: not in {MOST_ROUNDS} models")
            continue
        print(
            f"{row['name']}: {row['virtual_seconds']:.0f} s, {row['num_bytes'] / 1e6:.2f} MB, {row['rounds']} models, "
            f"sites' own {row['accuracy_of_own']:.0%} right, simulated in {row['seconds']:.1f} s"
        )


def compared(sites: int, options: argparse.Namespace) -> list[dict[str, Any]]:
    """A row for each coordinator."""
    rows: dict[str, dict[str, Any]] = {}
    for name in options.only:
        begun = time.process_time()
        reached = reach(COORDINATORS[name](max(5, sites // 10)), sites, options)
        peer = rows.get(SYNCHRONOUS, {}).get("virtual_seconds") if name != SYNCHRONOUS else None
        rows[name] = {
            "name": f"{name}, {sites} sites",
            "seconds": time.process_time() - begun,
            "limit_seconds": None,
            "ratio_to_limit": None,
            "peer": SYNCHRONOUS if peer else None,
            "ratio_to_peer": peer / reached.seconds if peer and reached else None,
            "peak_mb": None,
            "virtual_seconds": reached and reached.seconds,
            "num_bytes": reached and reached.num_bytes,
            "rounds": reached and reached.round,
            "accuracy_of_own": reached and reached.own,
        }
    return list(rows.values())


def reach(coordinator: dict[str, Any], sites: int, options: argparse.Namespace) -> Reached | None:
    """Train until the model is right about the wanted share of all test images; None if it never is."""
    tasks, judge = digits(sites, options.seed)
    plan = Plan(
        name="coordinators",
        task="digits",
        rounds=MOST_ROUNDS,
        seed=options.seed,
        training=LocalTraining(epochs=1, batch_size=10, learning_rate=0.1),
        evaluation=Evaluation(every=0),  # everybody would have to fetch every model
        **coordinator,
    )

    def accuracy(model: Model) -> float:
        return judge.evaluate(model).metrics["accuracy"]

    async def train() -> Reached | None:
        async with VirtualFederation(tasks, FLEET, seed=options.seed) as federation:
            assert federation.server is not None
            fed = federation.server.fed
            run = federation.submit(plan)
            async with aclosing(fed.feed.watch()) as happenings:
                async for happening in happenings:
                    if happening.name == ("round_committed" if plan.gossip is None else "round_evaluated"):
                        models = current(federation, run)
                        own = mean(map(accuracy, models))
                        if (own if options.own else accuracy(united(models))) >= options.target:
                            carried = round(count_bytes(federation.stints) / SCALE)
                            return Reached(happening.unix_seconds - run.created, carried, happening.round, own)
                    elif happening.name in ("run_finished", "run_failed", "run_paused"):
                        return None
        return None

    return run_virtually(train())


def current(federation: VirtualFederation, run: Run) -> list[Model]:
    """The newest models of a run: the server's, or those that sites have of their own."""
    assert federation.server is not None
    fed = federation.server.fed
    _, sha256 = fed.rounds.last_model(run.id) or (0, run.initial_sha256)
    return list(federation.own_models(run.id).values()) or [ModelFile.open(fed.blobs.path(sha256)).read()]


def united(models: list[Model]) -> Model:
    """The mean of all."""
    return replace(models[0], trainable_D=np.mean([model.trainable_D for model in models], axis=0, dtype=np.float32))


def digits(sites: int, seed: int) -> tuple[dict[str, ArrayTask], ArrayTask]:
    """Each site's task, with images of two or three digits alone, and one that measures on the test images."""
    data = load_images("digits")
    x_NW, test_NW = (np.column_stack([part.pixels_NP, np.ones(len(part.labels_N))]) for part in (data.train, data.test))
    draw = np.random.default_rng(seed)
    tasks = {}
    for number in range(sites):
        known = np.flatnonzero(np.isin(data.train.labels_N, draw.choice(10, DIGITS, replace=False)))
        some = draw.choice(known, IMAGES, replace=False)
        tasks[f"site-{number:04}"] = softmax_task("digits", x_NW[some], data.train.labels_N[some], 0)
    return tasks, softmax_task("digits", test_NW, data.test.labels_N, len(test_NW))


if __name__ == "__main__":
    main()
