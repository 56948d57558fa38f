"""Measure the error of the pooled AUC against scikit-learn, with exact and with noisy counts.

    python benchmarks/pooled_metrics.py --draws 100

The scores are synthetic: standard normal logits, with 1.3 added to that of the true class. Exact counts are also
tried on saturated and on clustered logits, with 200 to 20,000 examples and, for two classes, 1% or 40% positives. With
noise, the mean error is negative because some pairs share a bin, and outer bins are too small to tell from noise.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
from foedus import PooledMetrics
from foedus.core.counts.layout import Counts
from foedus.core.counts.ranks import Floats, Integers
from foedus.core.counts.summary import summarise
from foedus.plan import Evaluation, EvaluationPrivacy
from foedus.privacy.evaluation import compute_count_noise
from scipy.special import logsumexp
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


def measure_noisy(rng: np.random.Generator, num_draws: int) -> list[list[str]]:
    """Return the mean and the standard deviation of the error in one evaluation at five sites."""
    lines = []
    for num_classes, size, prevalence in (
        (2, 250, 0.5),
        (2, 1000, 0.3),
        (2, 10_000, 0.3),
        (2, 10_000, 0.02),
        (10, 2000, 0.1),
    ):
        pooled, cells = PooledMetrics("multiclass", num_classes), []
        for epsilon in (2.0, 8.0):
            evaluation = Evaluation(
                metric="auc", privacy=EvaluationPrivacy(bounds={"auc": (0, 1)}, target_epsilon=epsilon)
            )
            layout = replace(pooled.layout, calibration=False, noisy=True)
            deviation_K, errors = NUM_SITES**0.5 * compute_count_noise(evaluation, 1, layout), []
            for _ in range(num_draws):
                logits_NC, labels_N = draw(rng, size, num_classes, prevalence)
                logits_NC[:, 1] += np.log(prevalence / (1 - prevalence)) if num_classes == 2 else 0
                noisy_K = rng.normal(pooled.compute(logits_NC, labels_N).count(layout), deviation_K)
                errors.append(
                    summarise(layout, noisy_K, deviation_K).metrics["auc"] - compute_reference(logits_NC, labels_N)
                )
            cells.append(f"{np.nanmean(errors):+.3f} ± {np.nanstd(errors):.3f}")
        lines.append([str(num_classes), f"{size:,}", f"{prevalence:.0%}", *cells])
    return lines


def main() -> None:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--draws", type=int, default=100, help="draws of the scores and the noise")
    parser.add_argument("--classes", type=int, nargs="+", default=(2, 3, 10, 20, 64), help="for the exact counts")
    arguments = parser.parse_args()
    exact = measure_exact(np.random.default_rng(0), arguments.classes)
    print_table(arguments, table(("Classes", "Largest error", "Sent in the clear", "Sent under masks"), exact))
    noisy = measure_noisy(np.random.default_rng(0), arguments.draws)
    publish(arguments, "noisy-counts", table(("Classes", "Examples", "Positive", "ε = 2", "ε = 8"), noisy))
    if arguments.json:
        rows = [make_row("exact counts", table=exact), make_row("noisy counts", table=noisy)]
        print_json("pooled_metrics", {"draws": arguments.draws}, machine(), rows)


if __name__ == "__main__":
    main()
