"""Benchmark robust aggregation among 4 to 10 non-IID sites, with and without DP-SGD.

    python benchmarks/robust_few_sites.py --data FOLDER [--validation] [--cache FILE] [--page FILE] [--json]

FOLDER holds the four IDX files of Fashion-MNIST. Without it, a smoke test runs on scikit-learn's digits. Use
--validation to tune a rule: it scores held-out training images and uses other seeds.

The sites train an MLP with 32 hidden units at 14 x 14 pixels, in NumPy, and foedus's rules run on plain updates with
f = 1. ``PLAIN`` and ``PRIVATE`` give the schedules. Each score averages the seeds and the last three rounds, and a
model that diverges scores 10%.

- Accuracy has no attacker, and labels are partitioned by Dirichlet(0.1).
- Rare-class recall has no attacker. One site has all images of one class, and the data is otherwise IID.
- Loss is measured at Dirichlet(0.5), against the mean of the honest sites alone. The attacker sees their updates.
- The adaptive attacker runs the rule on ten candidates per round, and sends the one that moves the result farthest
  towards its goal. The loss is that of its best goal for each seed.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import platform
import statistics
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np
from foedus.aggregators import rule
from foedus.errors import TooFewUpdates
from foedus.privacy.accounting.calibration import find_noise_multiplier
from foedus.simulations.datasets.images import Images, LabelledImages
from support.adaptive_attack import GOALS
from support.charts import draw_lines
from support.few_sites import Rule, Scenario, Schedule, train_federation
from support.images import load_dataset
from support.report import make_parser, make_row, print_json, table
from support.small_network import Floats, LocalSteps

SMOOTHED = "smoothed geometric median"
CLIPPED = "clipping + trimmed mean"
CONTROL = "mean without DP-SGD"
UNWEIGHTED = "unweighted mean"
RULES = {
    "mean": rule("mean"),
    UNWEIGHTED: rule("mean", weighting="uniform"),
    SMOOTHED: rule("geometric-median", f=1, smoothing="auto"),
    "geometric median": rule("geometric-median", f=1),
    "trimmed mean": rule("trimmed-mean", f=1),
    "median": rule("median", f=1),
    "Multi-Krum": rule("multi-krum", f=1),
    CLIPPED: rule("trimmed-mean", f=1),
    CONTROL: rule("mean"),
}

ALPHA = 0.5  # of the partition under attack
SKEWED, RARE, ABSENT = Scenario(0.1), Scenario(None), Scenario(ALPHA, "absent")
ATTACKS = {
    "`label-flip`": Scenario(ALPHA, "label-flip"),
    "`ipm`, ε = 0.1": Scenario(ALPHA, "ipm"),
    "`ipm`, ε = 2": Scenario(ALPHA, "ipm", (("epsilon", 2.0),)),
    "`ipm`, ε = 10": Scenario(ALPHA, "ipm", (("epsilon", 10.0),)),
    "`alie`, z = 1.5": Scenario(ALPHA, "alie", (("z", 1.5),)),
    **{
        f"`{name}`": Scenario(ALPHA, name)
        for name in (
            *("sign-flip", "min-max", "min-sum", "mimic", "collusion", "noise-hiding", "gaussian", "scaled-backdoor"),
            *("free-rider", "non-finite", "huge"),
        )
    },
}
ADAPTIVE = {f"adaptive: {goal}": Scenario(ALPHA, "adaptive", (("goal", goal),)) for goal in GOALS}

PLAIN = Schedule(rounds=50, local=LocalSteps(steps=10, batch=16, learning_rate=0.05))
PRIVATE = Schedule(rounds=20, local=LocalSteps(steps=5, batch=128, learning_rate=2.0), records=2000)
EPSILON, DELTA = 4.0, 1e-5
VALIDATION_SEED = 100
PANELS = {
    "accuracy": "Accuracy without an attacker (%)",
    "recall": "Recall of one site's own class (%)",
    "loss": "Points lost to the worst fixed attack",
    "adaptive_loss": "Points lost to the adaptive attacker",
}


@dataclass(frozen=True, slots=True)
class Study:
    """The rules to compare under one kind of training.

    Attributes:
        selected: The rule that ``aggregator.name = "robust"`` selects. It also gets a table by attack.
    """

    rules: tuple[str, ...]
    selected: str
    is_private: bool


STUDIES = {
    "few-sites": Study(
        ("mean", UNWEIGHTED, SMOOTHED, "geometric median", "trimmed mean", "Multi-Krum"), SMOOTHED, False
    ),
    "few-sites-dp": Study((CONTROL, "mean", "trimmed mean", CLIPPED, "median", SMOOTHED), "trimmed mean", True),
}


class Scores:
    """Scores in per cent, trained on demand and optionally kept in a file."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.images = _prepare_images(load_dataset(options.data), validation=options.validation)
        first = VALIDATION_SEED if options.validation else 0
        self.seeds, self.rounds, self.path = range(first, first + options.seeds), options.rounds, options.cache
        lines = self.path.read_text().splitlines() if self.path and self.path.exists() else []
        self.known: dict[str, float] = dict(map(json.loads, lines))

    def mean(self, study: Study, n: int, name: str, *scenarios: Scenario) -> float | None:
        """Return the mean over the seeds of the lowest score in the scenarios, or None if n is too small."""
        try:
            RULES[name].require(n)
        except TooFewUpdates:
            return None
        if n < 5 and scenarios == (ATTACKS["`collusion`"],):  # it simulates Krum
            return None
        schedule = self._choose_schedule(study, name)
        return statistics.mean(
            min(self._score(n, name, scenario, schedule, seed) for scenario in scenarios) for seed in self.seeds
        )

    def _choose_schedule(self, study: Study, name: str) -> Schedule:
        schedule = PRIVATE if study.is_private and name != CONTROL else PLAIN
        schedule = replace(schedule, rounds=self.rounds or schedule.rounds)
        if not study.is_private:
            return schedule
        records = min(PRIVATE.records, len(self.images.train.labels_N) // 25)
        if name == CONTROL:
            return replace(schedule, records=records)
        local = replace(schedule.local, batch=min(schedule.local.batch, records))
        noise = _calibrate(local.batch / records, schedule.rounds * local.steps)
        return Schedule(schedule.rounds, replace(local, noise_multiplier=noise), records)

    def _score(self, n: int, name: str, scenario: Scenario, schedule: Schedule, seed: int) -> float:
        key = repr((self.images.name, n, name, RULES[name], scenario, schedule, seed))
        if key not in self.known:
            with np.errstate(over="ignore", invalid="ignore"):  # some attacks overflow on purpose
                self.known[key] = 100 * train_federation(self.images, n, scenario, _make_rule(name), schedule, seed)
            if self.path:
                with self.path.open("a") as file:
                    print(json.dumps([key, self.known[key]]), file=file)
        return self.known[key]


def main() -> None:
    """Train every cell of the tables and print."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--data", type=Path, help="a folder with four idx files")
    parser.add_argument("--studies", nargs="+", choices=STUDIES, default=list(STUDIES), help="studies to run")
    parser.add_argument("--sites", nargs="+", type=int, choices=range(3, 11), default=[4, 5, 7, 10], metavar="N")
    parser.add_argument("--seeds", type=int, default=3, help="runs per cell")
    parser.add_argument("--rounds", type=int, help="rounds per run; default 50, and 20 with DP-SGD")
    parser.add_argument("--validation", action="store_true", help="score held-out training images, with other seeds")
    parser.add_argument("--cache", type=Path, help="keep each run's score here; delete it after a change to the code")
    options = parser.parse_args()
    scores, rows = Scores(options), []
    for title in options.studies:
        study = STUDIES[title]
        summary = {(n, name): summarise(scores, study, n, name) for n in options.sites for name in study.rules}
        rows += [make_row(f"{title}: {n} sites, {name}", **figures) for (n, name), figures in summary.items()]
        if options.page:
            draw_chart(options.page, title, summary)
        if not options.json:
            print(title, format_summary(summary), format_attacks(scores, study, options.sites), sep="\n\n", flush=True)
    if options.json:
        params = {"data": scores.images.name, "sites": options.sites, "seeds": list(scores.seeds)}
        print_json("robust_few_sites", params, {"cores": os.cpu_count(), "python": platform.python_version()}, rows)


def summarise(scores: Scores, study: Study, n: int, name: str) -> dict[str, float | None]:
    """Return a rule's scores without an attacker, and the points that attacks cost it against the honest mean."""
    figures = {"accuracy": scores.mean(study, n, name, SKEWED), "recall": scores.mean(study, n, name, RARE)}
    if figures["accuracy"] is None or name in (CONTROL, UNWEIGHTED):
        return figures | {"loss": None, "adaptive_loss": None}
    honest = scores.mean(study, n, "mean", ABSENT)
    attacked = [scores.mean(study, n, name, scenario) for scenario in ATTACKS.values()]
    worst = min(score for score in attacked if score is not None)
    return figures | {"loss": honest - worst, "adaptive_loss": honest - scores.mean(study, n, name, *ADAPTIVE.values())}


def format_summary(summary: Mapping[tuple[int, str], Mapping[str, float | None]]) -> str:
    """Format one row for each number of sites and rule that runs with it."""
    header = ["Sites, rule", "Accuracy, α = 0.1", "Rare-class recall", "Loss, worst attack", "Loss, adaptive"]
    rows = [
        [f"{n}, {name}", *map(_format, figures.values())]
        for (n, name), figures in summary.items()
        if figures["accuracy"] is not None
    ]
    return table(header, rows)


def draw_chart(page: Path, title: str, summary: Mapping[tuple[int, str], Mapping[str, float | None]]) -> None:
    """Draw each figure of the summary against the number of sites. The mean's loss is off the scale of the others."""
    panels: dict[str, dict[str, dict[str, float | None]]] = {heading: {} for heading in PANELS.values()}
    for (n, name), figures in summary.items():
        for key, heading in PANELS.items():
            if figures[key] is not None and not (name == "mean" and key.endswith("loss")):
                panels[heading].setdefault(name, {})[str(n)] = figures[key]
    draw_lines(page.with_name(f"{title}.svg"), panels, "Sites", order=list(RULES))


def format_attacks(scores: Scores, study: Study, sizes: list[int]) -> str:
    """Format the selected rule's accuracy under each attack, below that of the honest mean."""
    rows = {"honest mean": ("mean", ABSENT)} | {
        label: (study.selected, scenario) for label, scenario in (ATTACKS | ADAPTIVE).items()
    }
    return table(
        ["Attack", *(f"{n} sites" for n in sizes)],
        [[label, *(_format(scores.mean(study, n, *cell)) for n in sizes)] for label, cell in rows.items()],
    )


def _format(score: float | None) -> str:
    return "–" if score is None else f"{score:.1f}"


@cache
def _calibrate(sampling_probability: float, steps: int) -> float:
    return round(find_noise_multiplier(EPSILON, DELTA, sampling_probability, steps) + 0.0005, 3)  # rounded up


def _make_rule(name: str) -> Rule:
    def aggregate(updates_ND: Floats, sizes: list[int]) -> Floats:
        if name == CLIPPED:  # to the median norm, which no plan can express
            norms_N = np.linalg.norm(updates_ND.astype(np.float64), axis=1, keepdims=True)
            updates_ND = (updates_ND / np.maximum(1, norms_N / np.nanmedian(norms_N))).astype(np.float32)
        return RULES[name](updates_ND, sizes).update_D

    return aggregate


def _prepare_images(images: Images, *, validation: bool) -> Images:
    """Halve the resolution of 28 x 28 images. For validation, test on the last sixth of the training set."""

    def shrink(part: LabelledImages, chosen: slice) -> LabelledImages:
        pixels_NP = part.pixels_NP[chosen]
        if math.isqrt(pixels_NP.shape[1]) == 28:
            pixels_NP = pixels_NP.reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4)).reshape(len(pixels_NP), -1)
        return LabelledImages(pixels_NP, part.labels_N[chosen])

    if not validation:
        return Images(images.name, shrink(images.train, slice(None)), shrink(images.test, slice(None)))
    cut = len(images.train.labels_N) * 5 // 6
    return Images(images.name, shrink(images.train, slice(cut)), shrink(images.train, slice(cut, None)))


if __name__ == "__main__":
    main()
