"""Measure the error of the pooled AUC against scikit-learn, with exact and with noisy counts.

    python benchmarks/pooled_metrics.py --draws 400

The scores are synthetic: standard normal logits, with 1.3 added to that of the true class. Exact counts are also
tried on saturated and on clustered logits, with 200 to 20,000 examples and, for two classes, 1% or 40% positives. With
noise, each draw is a new held-out set at four sites, and the truth is the value over a large population.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from foedus import PooledMetrics
from foedus.metrics.layout import Counts, Kind
from foedus.metrics.performance import Performance
from foedus.metrics.ranks import Floats, Integers
from foedus.metrics.skill import assess_skill
from foedus.metrics.summary import summarise
from foedus.plan import Evaluation, EvaluationPrivacy
from foedus.privacy.accounting.calibration import find_noise_multiplier
from foedus.privacy.evaluation import compute_count_noise
from scipy.special import logit, logsumexp
from sklearn.metrics import roc_auc_score
from support.report import make_parser, make_row, print_json, print_table, publish, table
from support.timing import machine

NUM_SITES = 5
SHAPES: dict[str, Callable[[Floats, Floats], Floats]] = {
    "ordinary": lambda logits_NC, _: logits_NC,
    "saturated (× 300)": lambda logits_NC, _: 300 * logits_NC,
    "clustered (× 10⁻⁴)": lambda logits_NC, offsets_NC: 1e-4 * logits_NC + offsets_NC[0],
    "one cluster per site": lambda logits_NC, offsets_NC: 1e-4 * logits_NC + offsets_NC,
}

POPULATION = 200_000
FINAL_SHARE = (
    0.8 * 0.95
)  # the final evaluation's share of 1 / noise_multiplier², without the estimate of the loss's range
HEADER = (
    "Task",
    "Examples",
    "ε",
    "True AUC",
    "Bias",
    "RMS error",
    "AUC covered",
    "Sensitivity covered",
    "Specificity covered",
    "Thresholds covered",
    "Beats a constant",
)


class Case(NamedTuple):
    """A synthetic classifier. A positive's signal has the mean ``shift`` and the standard deviation ``spread``."""

    name: str
    kind: Kind
    shares: Sequence[float]
    size: int = 360
    epsilon: float = 8.0
    shift: float = 1.19
    spread: float = 1.0


CASES = (
    Case("10% positive", "binary", [0.1]),
    Case("10% positive", "binary", [0.1], epsilon=2),
    Case("10% positive", "binary", [0.1], shift=0),
    Case("10% positive", "binary", [0.1], shift=2.5),
    Case("10% positive, twice the spread", "binary", [0.1], shift=1.9, spread=2),
    Case("50% positive", "binary", [0.5]),
    Case("2% positive", "binary", [0.02], size=10_000),
    Case("3 classes, one of 85%", "multiclass", [0.85, 0.1, 0.05]),
    Case("3 classes, one of 85%", "multiclass", [0.85, 0.1, 0.05], shift=0),
    Case("10 classes", "multiclass", [0.1] * 10, size=2000, shift=2),
    Case("14 findings", "multilabel", np.linspace(0.02, 0.18, 14)),
    Case("14 findings", "multilabel", np.linspace(0.02, 0.18, 14), size=5000),
)


def draw(rng: np.random.Generator, size: int, num_classes: int, prevalence: float) -> tuple[Floats, Integers]:
    """Return logits and labels. ``prevalence`` is the share of class 1 if there are two classes."""
    labels_N = (np.arange(size) < max(2, size * prevalence)) if num_classes == 2 else np.arange(size) % num_classes
    labels_N = rng.permutation(labels_N.astype(np.int64))
    return rng.normal(size=(size, num_classes)) + 1.3 * np.eye(num_classes)[labels_N], labels_N


def compute_reference(logits_NC: Floats, labels_N: Integers) -> float:
    """Return the macro one-vs-rest AUC, from log-odds so that saturated probabilities do not tie."""
    odds = (logits_NC[:, c] - logsumexp(np.delete(logits_NC, c, 1), axis=1) for c in range(logits_NC.shape[1]))
    return float(np.mean([roc_auc_score(labels_N == c, odds_N) for c, odds_N in enumerate(odds)]))


def measure_exact(rng: np.random.Generator, classes: Sequence[int]) -> list[list[str]]:
    """Return the largest error over three sizes and two prevalences, and the largest encoding."""
    lines = []
    for num_classes in classes:
        pooled, errors, size_bytes = PooledMetrics("multiclass", num_classes), dict.fromkeys(SHAPES, 0.0), 0
        for shape, size, prevalence in itertools.product(SHAPES, (200, 2000, 20_000), (0.01, 0.4)):
            logits_NC, labels_N = draw(rng, size, num_classes, prevalence)
            offsets_NC = rng.normal(size=(NUM_SITES, num_classes))[rng.integers(NUM_SITES, size=size)]
            logits_NC = SHAPES[shape](logits_NC, offsets_NC)
            counts = Counts(pooled.layout, pooled.compute(logits_NC, labels_N).count(pooled.layout))
            error = summarise(counts.layout, counts.to_floats()).metrics["auc"] - compute_reference(logits_NC, labels_N)
            errors[shape], size_bytes = max(errors[shape], abs(error)), max(size_bytes, len(counts.to_text()))
        sizes = f"{size_bytes / 1e3:.0f} kB", f"{8 * pooled.layout.size / 1e3:.0f} kB"
        lines.append([str(num_classes), f"{max(errors.values()):.4f}", *sizes])
    return lines


def draw_calibrated(rng: np.random.Generator, size: int, case: Case) -> tuple[Floats, Integers]:
    """Return the logits and the labels of a case. With equal spreads, the logits are calibrated."""
    shares_C = np.array(case.shares)
    if case.kind == "multiclass":
        labels = rng.choice(len(shares_C), size, p=shares_C)
        positive_NC, prior_C = np.eye(len(shares_C))[labels], np.log(shares_C)
    else:
        labels = (rng.random((size, len(shares_C))) < shares_C).astype(np.int64)
        positive_NC, prior_C = labels, np.log(shares_C / (1 - shares_C))
    signal_NC = rng.normal(case.shift * positive_NC, np.where(positive_NC, case.spread, 1))
    return (case.shift or 1) * (signal_NC - case.shift / 2) + prior_C, labels


def measure_case(rng: np.random.Generator, case: Case, num_draws: int) -> list[str]:
    """Return the error of the AUC, the coverage of the intervals, and how often the model beats a constant."""
    pooled = PooledMetrics(case.kind, max(2, len(case.shares)))
    logits_NC, labels = draw_calibrated(rng, POPULATION, case)
    true = pooled.compute(logits_NC, labels)
    last = len(case.shares) - 1
    odds_N, positive_N = true.source[0].list_curves()[last]
    positives = np.sort(odds_N[positive_N])
    names = ["auc", "ece"] if case.kind == "multiclass" else ["auc"]
    multiplier = find_noise_multiplier(case.epsilon, 1e-5, 1.0, 1) / FINAL_SHARE**0.5
    privacy = EvaluationPrivacy(bounds=dict.fromkeys(names, (0, 1)), noise_multiplier=multiplier)
    layout = pooled.layout.restrict(names, noisy=True)
    deviation_K = 2 * compute_count_noise(Evaluation(metric="auc", privacy=privacy), 1, layout)  # of four sites
    errors, hits = [], defaultdict(list)
    for _ in range(num_draws):
        counts_K = pooled.compute(*draw_calibrated(rng, case.size, case)).count(layout)
        found = Performance(layout, rng.normal(counts_K, deviation_K), deviation_K, case.size)
        for name in ("auc", "recall", "specificity"):
            if interval := found.estimate(name):
                hits[name].append(interval.low <= true[name] <= interval.high)
                errors += [interval.value - true[name]] if name == "auc" else []
        for row in found.list_classes()[-1].get("thresholds", ()):  # none if the noise hides the class
            sensitivity = 1 - np.searchsorted(positives, logit(row["threshold"])) / len(positives)
            hits["thresholds"].append(row["sensitivity"]["low"] <= sensitivity <= row["sensitivity"]["high"])
        skill = assess_skill(found)
        hits["skill"].append(skill is not None and skill.margin > 1)
    shares = (f"{np.mean(hits[name]):.0%}" for name in ("auc", "recall", "specificity", "thresholds", "skill"))
    error = np.sqrt(np.mean(np.square(errors)))
    return [
        case.name,
        f"{case.size:,}",
        f"{case.epsilon:g}",
        f"{true['auc']:.2f}",
        f"{np.mean(errors):+.3f}",
        f"{error:.3f}",
        *shares,
    ]


def main() -> None:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--draws", type=int, default=400, help="draws of the scores and the noise")
    parser.add_argument("--classes", type=int, nargs="+", default=(2, 3, 10, 20, 64), help="for the exact counts")
    arguments = parser.parse_args()
    exact = measure_exact(np.random.default_rng(0), arguments.classes)
    print_table(arguments, table(("Classes", "Largest error", "Sent in the clear", "Sent under masks"), exact))
    noisy = [measure_case(np.random.default_rng(0), case, arguments.draws) for case in CASES]
    publish(arguments, "noisy-counts", table(HEADER, noisy))
    if arguments.json:
        rows = [make_row("exact counts", table=exact), make_row("noisy counts", table=noisy)]
        print_json("pooled_metrics", {"draws": arguments.draws}, machine(), rows)


if __name__ == "__main__":
    main()
